# Each target installs what it needs into .venv first; nothing else needs to be set up.
PYTHON ?= python3
WORKDIR ?= runs/$(RUN)-$(shell date +%Y%m%d-%H%M%S)
BIN := .venv/bin
PIP_INSTALL := -m pip install --quiet --disable-pip-version-check
INSTALL := $(BIN)/python $(PIP_INSTALL) --constraint constraints.txt
PARTS := test-library test-islands test-trainer test-tools
TRAINERS := tunix maxtext keras levanter

.PHONY: train minimal lm finetune paper oracles gpu-compiler gpu-check race race-peers race-many storm drill test test-wheel test-rest durations test-newest test-gpus test-oldest test-all $(PARTS) lint format docs linkcheck .venv

.NOTPARALLEL:  # two pips must not write into .venv at once

# Everything for development.
.venv: .venv/for-tests .venv/for-lint

.venv/pyvenv.cfg:
	$(PYTHON) -m venv .venv

.venv/for-training: pyproject.toml constraints.txt | .venv/pyvenv.cfg
	@echo "installing the trainer into .venv: a minute or two"
	$(INSTALL) --editable '.[trainer]'
	@touch $@

.venv/for-finetuning: .venv/for-training
	$(INSTALL) --editable '.[huggingface]'
	@touch $@

# transformers, peft and trl, which tests and benchmarks compare with. Apart, because they need another `tokenizers`.
oracles: .venv/for-oracles

.venv/for-oracles: pyproject.toml constraints.txt | .venv/pyvenv.cfg
	$(PYTHON) -m venv .venv/oracles
	$(BIN)/python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["oracles"], sep="\n")' > .venv/oracles/requirements.txt
	.venv/oracles/bin/python $(PIP_INSTALL) -r .venv/oracles/requirements.txt
	@touch $@

# The race's peers. Apart, because PyTorch is large, and tests that find it take longer.
.venv/for-peers: pyproject.toml constraints.txt | .venv/pyvenv.cfg
	$(PYTHON) -m venv .venv/peers
	.venv/peers/bin/python $(PIP_INSTALL) --constraint constraints.txt --editable '.[trainer,peers]' torch==2.13.0
	@touch $@

# Adds XLA's compiler for GPUs, which exists for Linux, to the environment $(1). It gets a folder apart: every process
# would load it, and miss its GPU.
define install-gpu-compiler
[ "$$(uname)" = Linux ] || exit 0; \
jaxlib=$$($(1)/bin/python -c 'import jaxlib; print(jaxlib.__version__)'); \
$(1)/bin/python $(PIP_INSTALL) --no-deps --upgrade --target $(1)/gpu-compiler \
	jax-cuda12-plugin==$$jaxlib jax-cuda12-pjrt==$$jaxlib nvidia-cuda-nvcc-cu12==12.9.86
endef

gpu-compiler: .venv/for-gpu-compiler

.venv/for-gpu-compiler: .venv/for-training
	$(call install-gpu-compiler,.venv)
	@touch $@

# jax[tpu] names the libtpu that fits the installed JAX. Not every platform or package index has it.
.venv/for-tests: .venv/for-training
	$(INSTALL) --editable '.[trainer,test]'
	@$(INSTALL) 'jax[tpu]' > .venv/libtpu.log 2>&1 \
		|| echo "note: tests that compile for TPUs are skipped, for lack of libtpu (.venv/libtpu.log says why)"
	@touch $@

# pyrefly reads the packages that the source imports.
.venv/for-lint: .venv/for-training
	$(INSTALL) --editable '.[trainer,gcs,huggingface,islands,dev]'
	@touch $@

.venv/for-ray: .venv/for-training
	$(INSTALL) --editable '.[ray]'
	@touch $@

.venv/for-docs: .venv/for-training
	$(INSTALL) --editable '.[docs]'
	@touch $@

# Makes the environment $(1) for a recent JAX. pyenv runs a version that is not the active one only by PYENV_VERSION.
define recent-venv
@for version in 3.13 3.12 3.14; do \
	PYENV_VERSION=$$version python$$version -m venv --clear $(1) 2> /dev/null && exit; \
done; echo "the newest JAX needs python3.12 or later on PATH, with its module venv" >&2; exit 1
endef

.venv/for-newest: constraints-newest.txt | .venv/pyvenv.cfg
	$(call recent-venv,.venv/newest)
	.venv/newest/bin/python $(PIP_INSTALL) --requirement constraints-newest.txt
	@touch $@

# From Python 3.12 on, constraints.txt names the newest JAX that has a CUDA plugin.
.venv/for-cuda: pyproject.toml constraints.txt | .venv/pyvenv.cfg
	$(call recent-venv,.venv/cuda)
	.venv/cuda/bin/python $(PIP_INSTALL) --constraint constraints.txt --editable '.[trainer,test]'
	$(call install-gpu-compiler,.venv/cuda)
	@touch $@

# Apart, because a process that finds the CUDA plugin takes the GPU.
CUDA ?= cuda12
.venv/for-gpu-$(CUDA): pyproject.toml constraints.txt | .venv/pyvenv.cfg
	$(call recent-venv,.venv/gpu-$(CUDA))
	.venv/gpu-$(CUDA)/bin/python $(PIP_INSTALL) --constraint constraints.txt --editable '.[test,$(CUDA)]'
	.venv/gpu-$(CUDA)/bin/crossover-jax prepare fashion_mnist --data_dir data
	@touch $@

# The lowest optax that the library allows, in a folder apart, with what only it needs.
.venv/for-oldest: Makefile | .venv/pyvenv.cfg
	$(BIN)/python $(PIP_INSTALL) --no-deps --upgrade --target .venv/oldest \
		optax==0.2.6 chex==0.1.92 toolz==1.2.0
	@touch $@

.venv/for-uv: | .venv/pyvenv.cfg
	$(INSTALL) uv
	@touch $@

# Each of the others' trainers has its own environment, since their versions of JAX exclude each other. uv can leave out
# libtpu, which CPUs do not need.
.venv/trainers/for-%: examples/trainers/%.txt pyproject.toml | .venv/for-uv
	PYENV_VERSION=3.12 python3.12 -m venv --clear --without-pip .venv/trainers/$*
	echo libtpu > .venv/trainers/excluded.txt
	$(BIN)/uv pip install --quiet --python .venv/trainers/$* --excludes .venv/trainers/excluded.txt -r $< --editable '.[islands]'
	@touch $@

# What the command trains without flags; FLAGS adds some. Its workers share the devices or cores that it finds.
train: RUN := fashion_mnist
train: .venv/for-training
	$(BIN)/crossover-jax train --config=fashion_mnist --workdir=$(WORKDIR) $(FLAGS)

# The user's commands on one GPU, also in several processes, against a CPU's results. Only installing needs a network.
gpu-check: RUN := gpu-check
gpu-check: .venv/for-gpu-$(CUDA)
	.venv/gpu-$(CUDA)/bin/python -m experiments.gpu.check --out=$(WORKDIR) $(FLAGS)

# The paper's method in one file, without the trainer.
minimal: .venv/for-training
	$(BIN)/crossover-jax prepare fashion_mnist --data_dir data
	$(BIN)/python experiments/minimal.py $(FLAGS)

# A small byte-level language model, some minutes; WORKDIR/curves.png has bits per byte, consensus and bytes per token.
lm: RUN := lm
lm: .venv/for-training
	JAX_NUM_CPU_DEVICES=8 $(BIN)/crossover-jax train --config=lm --workdir=$(WORKDIR)

# LoRA on SmolLM2-135M with two workers, some minutes; prints the held-out loss and an answer before and after.
finetune: RUN := finetune
finetune: .venv/for-finetuning
	JAX_NUM_CPU_DEVICES=2 $(BIN)/python -m experiments.finetuning.dictionary --workdir=$(WORKDIR)

# A page of the paper's experiments on a ResNet, from stored runs. FLAGS=--results=new.csv trains them again, for hours.
paper: .venv/for-training
	$(BIN)/python -m experiments.paper $(FLAGS)

# The trainer's default against int8 AllReduce between emulated hosts, ten minutes on two cores; draws WORKDIR/race.svg.
race race-peers race-many: RUN := race
race: .venv/for-training
	$(BIN)/python -m benchmarks.race --out=$(WORKDIR)

# The same beside PyTorch's DDP, PowerSGD, local SGD and Decent-DP, also with Muon, with two seeds: 90 minutes.
race-peers: .venv/for-peers
	.venv/peers/bin/python -m benchmarks.race --out=$(WORKDIR) peers

# The default, --link=auto and int8 AllReduce with 16 hosts and a wider decoder, about 70 minutes.
race-many: .venv/for-training
	$(BIN)/python -m benchmarks.race --out=$(WORKDIR) many

# Islands under every fault, about 9 minutes; WORKDIR/storm.png shows the run. As root, links fail too.
storm: RUN := storm
storm: .venv/for-tests
	$(BIN)/python -m benchmarks.faults.storm --workdir=$(WORKDIR)

# Islands are killed and resume inside Tunix, MaxText, Keras and Levanter, or only in TRAINERS=keras; in MaxText also
# synchronous gossip. Needs python3.12.
drill: .venv/for-tests $(TRAINERS:%=.venv/trainers/for-%)
	$(BIN)/python -m pytest $(TRAINERS:%='tests/islands/test_drill.py::test_the_drill_in_a_released_trainer[%]') \
		$(if $(filter tunix,$(TRAINERS)),tests/algorithms/test_muon_in_nnx.py::test_in_tunix) \
		$(if $(filter maxtext,$(TRAINERS)),tests/examples/test_maxtext.py)

# A file's tests run in one process, which makes their fixtures and compiles their programs once.
PARALLEL := -n auto --maxprocesses=8 --dist loadfile --slowest-files=15
PYTEST := $(BIN)/python -m pytest $(PARALLEL)
NEWEST_PYTEST := .venv/newest/bin/python -m pytest $(PARALLEL) -p tests.without_flax

# The quick tier: the tests in tests/quick.txt.
test: .venv/for-tests
	$(PYTEST) --tier=quick

# The README's program and commands, from the wheel, in a new environment with only the extra that they need.
test-wheel:
	$(PYTHON) -m tests.from_wheel

# What CI runs after the quick tier: the other tests that are neither `slow` nor `tools`. Heavy ones take turns.
TURN ?= commit
test-rest: .venv/for-tests .venv/for-gpu-compiler
	$(PYTEST) --tier=rest --turn=$(TURN) --junitxml=build/rest.xml

# Runs all turns, and stores in tests/durations.txt which cases are heavy. Needs an idle machine.
durations: .venv/for-tests .venv/for-gpu-compiler
	$(PYTEST) --tier=rest --store-durations

# The library on the newest JAX: its quick tests that use JAX, and users' programs through every pass over jaxprs.
NOT_FOR_NEWEST := trainer/|sweeps/|finetuning/|jaxpr/|topology/|test_(extras|architecture|released_trainer)|islands/test_(clock|fuzz|joining|ledger|hours)
test-newest: .venv/for-newest
	$(NEWEST_PYTEST) --tier=quick $$(grep -Eo '^tests/[^:]+' tests/quick.txt | grep -Ev '^tests/($(NOT_FOR_NEWEST))' | uniq)
	$(NEWEST_PYTEST) -m 'not slow and not tools' tests/jaxpr tests/workers/test_explicit_axes.py

# All tests that compile for GPUs, on the JAX that users of GPUs get.
test-gpus: .venv/for-cuda
	.venv/cuda/bin/python -m pytest $(PARALLEL) -m gpus

# The library's algorithms and the hook of islands on the lowest optax, which Levanter needs.
test-oldest: .venv/for-tests .venv/for-oldest
	PYTHONPATH=.venv/oldest $(PYTEST) --tier=quick tests/algorithms
	PYTHONPATH=.venv/oldest $(PYTEST) crossover_jax/algorithms crossover_jax/islands/hook

# All tests, in parts that also run alone. build/PART.xml has the duration of each test.
test-all: test-wheel test-oldest test-gpus $(PARTS)

$(PARTS): export CROSSOVER_JAX_ORACLE ?= $(CURDIR)/.venv/oracles/bin/python
$(PARTS): test-%: .venv/for-tests .venv/for-gpu-compiler .venv/for-oracles
	$(PYTEST) --tier=$* --junitxml=build/$*.xml

test-tools: .venv/for-docs .venv/for-ray  # tests build the site, and start Ray

# The site in build/site; a link that leads nowhere is an error.
docs: .venv/for-docs
	$(BIN)/python docs/build_site.py build/site

# Links to other sites too; needs the internet.
linkcheck: docs
	$(BIN)/python -m sphinx -W -q -b linkcheck build/site-sources build/linkcheck

lint: .venv/for-lint
	$(BIN)/ruff format --check --diff
	$(BIN)/ruff check
	$(BIN)/pyrefly check

format: .venv/for-lint
	$(BIN)/ruff format
	$(BIN)/ruff check --fix
