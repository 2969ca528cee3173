# Each target builds .venv first if it is missing; nothing else needs to be set up.
PYTHON ?= python3
WORKDIR ?= runs/$(RUN)-$(shell date +%Y%m%d-%H%M%S)
BIN := .venv/bin
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt

.PHONY: train lm storm test test-tools test-all lint format docs linkcheck .venv

.venv: .venv/installed

.venv/installed: pyproject.toml constraints.txt
	@echo "setting up .venv: about 1.5 GB of packages, a minute or two"
	$(PYTHON) -m venv .venv
	$(INSTALL) --editable '.[experiments,test,dev]'
	$(INSTALL) libtpu || echo "warning: libtpu could not be installed, so the tests that compile for TPUs will be skipped"
	@touch $@

# Eight virtual devices, so that eight workers exchange real messages on a CPU; ignored where there is an accelerator.
train: RUN := fashion_mnist
train: .venv
	JAX_NUM_CPU_DEVICES=8 $(BIN)/python experiments/train.py --config=experiments/configs/fashion_mnist.py --workdir=$(WORKDIR)

# A small byte-level language model, some minutes; WORKDIR/curves.png has bits per byte, consensus and bytes per token.
lm: RUN := lm
lm: .venv
	JAX_NUM_CPU_DEVICES=8 $(BIN)/python experiments/train.py --config=experiments/configs/lm.py --workdir=$(WORKDIR)

# Islands under every fault, about 8 minutes; WORKDIR/storm.png shows the run. As root, links fail too.
storm: RUN := storm
storm: .venv
	$(BIN)/python -m benchmarks.faults.storm --workdir=$(WORKDIR)

# A file's tests run in one process, which makes their fixtures and compiles their programs once.
test: .venv
	$(BIN)/python -m pytest -n auto --maxprocesses=8 --dist loadfile -m "not slow and not tools"

# Tests of benchmarks and launchers: run them if benchmarks/ or experiments/launch/ change.
test-tools: .venv
	$(BIN)/python -m pytest -n auto --maxprocesses=8 --dist loadfile -m "tools and not slow"

# All tests, each compiled with all of XLA's optimizations.
test-all: .venv
	JAX_DISABLE_MOST_OPTIMIZATIONS=0 $(BIN)/python -m pytest -n auto --maxprocesses=8 --dist loadfile

# The site in build/site; a link that leads nowhere is an error.
docs: .venv
	$(INSTALL) --editable '.[docs]'
	$(BIN)/python docs/build_site.py build/site

# Links to other sites too; needs the internet.
linkcheck: docs
	$(BIN)/python -m sphinx -W -q -b linkcheck build/site-sources build/linkcheck

lint: .venv
	$(BIN)/ruff format --check --diff
	$(BIN)/ruff check
	$(BIN)/pyrefly check

format: .venv
	$(BIN)/ruff format
	$(BIN)/ruff check --fix
