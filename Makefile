# Each target installs what it needs into .venv first; nothing else needs to be set up.
PYTHON ?= python3
WORKDIR ?= runs/$(RUN)-$(shell date +%Y%m%d-%H%M%S)
BIN := .venv/bin
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt

.PHONY: train lm finetune oracles storm test test-tools test-all lint format docs linkcheck .venv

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

# transformers and peft, which tests and benchmarks compare with. Apart, because they need another `tokenizers`.
oracles: .venv/for-oracles

.venv/for-oracles: pyproject.toml constraints.txt | .venv/pyvenv.cfg
	$(PYTHON) -m venv .venv/oracles
	$(BIN)/python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["oracles"], sep="\n")' > .venv/oracles/requirements.txt
	.venv/oracles/bin/python -m pip install --quiet --disable-pip-version-check -r .venv/oracles/requirements.txt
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

# Eight virtual devices, so that eight workers exchange real messages on a CPU; ignored where there is an accelerator.
train: RUN := fashion_mnist
train: .venv/for-training
	JAX_NUM_CPU_DEVICES=8 $(BIN)/crossover-jax train --config=fashion_mnist --workdir=$(WORKDIR)

# A small byte-level language model, some minutes; WORKDIR/curves.png has bits per byte, consensus and bytes per token.
lm: RUN := lm
lm: .venv/for-training
	JAX_NUM_CPU_DEVICES=8 $(BIN)/crossover-jax train --config=lm --workdir=$(WORKDIR)

# LoRA on SmolLM2-135M with two workers, some minutes; prints the held-out loss and an answer before and after.
finetune: RUN := finetune
finetune: .venv/for-finetuning
	JAX_NUM_CPU_DEVICES=2 $(BIN)/python -m benchmarks.finetune_dictionary --workdir=$(WORKDIR)

# Islands under every fault, about 9 minutes; WORKDIR/storm.png shows the run. As root, links fail too.
storm: RUN := storm
storm: .venv/for-tests
	$(BIN)/python -m benchmarks.faults.storm --workdir=$(WORKDIR)

# A file's tests run in one process, which makes their fixtures and compiles their programs once.
test: .venv/for-tests
	$(BIN)/python -m pytest -n auto --maxprocesses=8 --dist loadfile -m "not slow and not tools"

# Tests of benchmarks and launchers: run them if benchmarks/ or crossover_jax/trainer/launch/ change.
test-tools: .venv/for-tests
	$(BIN)/python -m pytest -n auto --maxprocesses=8 --dist loadfile -m "tools and not slow"

# All tests, each compiled with all of XLA's optimizations.
test-all: export CROSSOVER_JAX_ORACLE ?= $(CURDIR)/.venv/oracles/bin/python
test-all: .venv/for-tests .venv/for-oracles
	JAX_DISABLE_MOST_OPTIMIZATIONS=0 $(BIN)/python -m pytest -n auto --maxprocesses=8 --dist loadfile

# The site in build/site; a link that leads nowhere is an error.
docs: .venv/for-training
	$(INSTALL) --editable '.[docs]'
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
