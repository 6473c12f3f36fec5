# make demo   the four uses: a property test, a failure trace, a conformance test, and training through a kill
# make demo-savepoints   an ordinary FSDP2 script survives a kill
# make demo-digits   a loop on DataParallel survives three
# make demo-etcd   that loop on an etcd whose members are killed, too
# make demo-text   a larger model learns to write: ranks die, and then the whole job, which is started again
# make demo-sharded   a transformer in two replicas under FSDP2: a rank is killed, and the other replica goes on
# make demo-finetune   distilgpt2 is fine-tuned with LoRA through the Trainer of transformers, while ranks are killed
# make test   lint, types, the quick tests, and one real kill for each way to train: 4 minutes
# make test-gate   the other tests of .ci/run: one real test for each mechanism
# make test-long   the campaigns, for hours; AREA="models processes/launcher" runs some, OPTIONS=--help lists all
# make test-gpu    tests/gpu on one real GPU or more, with a short report; `make test-long AREA=platforms/gpu` needs none
# make check  `make test` without the tests that are slow or start processes
# Each installs what it needs into .venv; `make install` installs all. Besides:
# make verify       the model at its large bounds, the proof, every transition on a real store
# make soak         a training run whose ranks, store and connections are killed, stopped and cut: MINUTES=30 SEED=7
# make bench        one advance (recorded, too), the recovery from a crash and the start, measured beside others
# make bench-goodput   goodput beside torchrun, torchft and DLRover, for over an hour: TORCHFT= and DLROVER= name their Pythons
# make bench-network   vanished machines and slow networks, beside DDP and torchft: TORCHFT= names its Python
# make bench-sharded   sharded replicas beside plain HSDP and torchft: TORCHFT= names its Python
# make bench-gpu    a step, a kill and a checkpoint on real GPUs, beside plain torch, DDP and torchft: OPTIONS= selects parts
# make pages        publishes the new results in out/bench, and writes the generated parts of the manual
# make docs         the documentation as a site: out/site/index.html
# make bench-model  the checker, the simulation and the validation of recordings, measured

PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/installed
FOR_TEST := $(VENV)/for-test
# Most of an install's time would go to compiling modules that are never imported.
PIP    := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile
INSTALL := PIP_CONSTRAINT=constraints.txt $(PIP)
QUICK  := --editable '.[etcd,metrics,prove]' --group quick
DEVELOP := --editable '.[etcd,s3,metrics,model,prove,demo-finetune,lightning,bench]' --group dev
MINUTES ?= 3
SEED    ?= 7
AREA    =
OPTIONS =
TORCHFT ?= .venv-torchft/bin/python
DLROVER ?= .venv-dlrover/bin/python

# Many tests only wait, so there is one more worker than cores.
PYTEST := $(BIN)/python -m pytest -n 3 --dist worksteal -r fE
# The timeout of pytest needs the GIL. faulthandler also ends a test that hangs while it holds it.
GATE := PYTHONHASHSEED=0 $(PYTEST) -o faulthandler_timeout=330 -o faulthandler_exit_on_timeout=true

# The tests start about a thousand processes. Without the bytecode cache each would compile coxless anew.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo demo-savepoints demo-digits demo-etcd demo-text demo-sharded demo-finetune test test-short test-gate test-long install install-quick test-gpu check lint pages docs verify soak bench bench-goodput bench-network bench-sharded bench-gpu bench-model clean

demo: $(VENV)/for-demo
	$(BIN)/python -m examples.demo

demo-savepoints: $(VENV)/for-demo
	$(BIN)/python -m examples.savepoints.demo

demo-digits: $(VENV)/for-demo
	$(BIN)/python -m examples.digits

demo-etcd: $(VENV)/for-demo $(VENV)/with-etcd
	$(BIN)/python -m examples.digits --etcd

demo-text: $(VENV)/with-demo
	$(BIN)/python -m examples.text

demo-sharded: $(VENV)/for-demo
	$(BIN)/python -m examples.sharded

demo-finetune: $(VENV)/with-demo-finetune
	$(BIN)/python -m examples.finetune

# mypy uses one core, so it runs while the tests are collected.
test: $(FOR_TEST)
	$(MAKE) --no-print-directory --keep-going -j 2 lint test-short

# These tests hardly wait, so a third worker would only collect them once more.
test-short: $(FOR_TEST)
	$(GATE) -n 2 --tier quick $(OPTIONS)

test-gate: $(STAMP)
	$(GATE) --tier gate $(OPTIONS)

test-long: $(VENV)/for-campaigns
	$(BIN)/python -m tests.project.tiers.campaigns $(AREA) $(OPTIONS)

test-gpu: $(STAMP)
	@$(BIN)/python -m tests.gpu $(OPTIONS)

check: $(FOR_TEST) lint
	$(GATE) --tier quick -m "not slow and not processes"

lint: $(FOR_TEST)
	@code=0; for tool in 'ruff format --check .' 'ruff check .' 'lint-imports --no-cache --no-logo' mypy; do \
		echo $$tool; $(BIN)/$$tool || code=1; done; exit $$code

pages: $(STAMP)
	$(BIN)/python -m bench.publish
	$(BIN)/python -m docs.generate

docs: $(STAMP)
	$(BIN)/python docs/pictures/draw.py
	$(BIN)/python -m sphinx -q -W --keep-going -b html docs out/site
	@echo out/site/index.html

verify: $(STAMP)
	$(BIN)/python model/promela/compare.py --large
	$(BIN)/coxless verify
	$(BIN)/coxless prove
	$(BIN)/coxless refinement --crashes 1 --restarts 1 --suspicions 1 --join-timeouts 0
	$(BIN)/coxless refinement verified --sample 2000
	$(BIN)/coxless cover --ranks 2 --iterations 2 --crashes 1 --restarts 1 --suspicions 1 --target tcp
	$(BIN)/coxless cover --ranks 3 --iterations 2 --crashes 1 --symmetry --target tcp
	$(BIN)/coxless cover --ranks 3 --iterations 1 --crashes 1 --restarts 1 --suspicions 1 --symmetry --target tcp

soak: $(STAMP)
	$(BIN)/python -m bench.soak --minutes $(MINUTES) --savepoint-minutes $(MINUTES) --seed $(SEED) --out out/bench

bench: $(STAMP)
	$(BIN)/python -m bench.advance
	$(BIN)/python -m bench.barriers.failover
	$(BIN)/python -m bench.recovery
	$(BIN)/python -m bench.barriers.startup
	$(BIN)/python -m bench.training
	$(BIN)/python -m bench.loading
	$(BIN)/python -m bench.checkpoints
	$(BIN)/python -m bench.recovery.savepoints
	$(BIN)/python -m bench.recovery.savepoints --name steps
	$(BIN)/python -m bench.recovery.savepoints --name pauses --kills 0 $(addprefix --only ,ddp-cleared-1g fsdp-cleared-1g ddp-frozen fsdp-frozen)
	$(BIN)/python -m bench.recovery.mirrors
	$(BIN)/python -m bench.launches
	$(BIN)/python -m bench.data
	$(BIN)/python -m bench.recovery.savepoints --name steps --state explicit --only range-alone --only loader-alone
	$(BIN)/python -m bench.launches --state explicit
	$(BIN)/python -m bench.data --state explicit --only boxes --only layers
	$(BIN)/python -m bench.recovery.transfers
	$(BIN)/python -m bench.recovery.streams
	$(BIN)/python -m bench.scale.service
	$(BIN)/python -m bench.scale.calibration --costs out/bench/costs.md

bench-goodput: $(STAMP)
	$(BIN)/python -m bench.goodput --torchft $(TORCHFT) --dlrover $(DLROVER)
	$(BIN)/python -m bench.scale.goodput

bench-network: $(STAMP)
	$(BIN)/python -m bench.network --torchft $(TORCHFT)
	$(BIN)/python -m bench.network.lost_store

bench-sharded: $(STAMP)
	$(BIN)/python -m bench.sharded --torchft $(TORCHFT)

bench-gpu: $(STAMP)
	$(BIN)/python -m bench.gpu $(OPTIONS)

bench-model: $(STAMP)
	$(BIN)/python -m bench.model
	$(BIN)/python -m bench.model.strength
	$(BIN)/python -m bench.model.machines
	$(BIN)/python -m bench.lockstep
	$(BIN)/python -m bench.recorded

install: $(STAMP)

install-quick: $(FOR_TEST)

$(VENV)/created: constraints.txt
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(INSTALL) --upgrade pip  # older ones know no dependency groups
	touch $@

# scikit-learn has the digits.
$(VENV)/for-demo: pyproject.toml $(VENV)/created
	$(INSTALL) --editable '.[model]' scikit-learn
	touch $@

# The package with one extra.
$(VENV)/with-%: pyproject.toml $(VENV)/created
	$(INSTALL) --editable '.[$*]'
	touch $@

# With UV=1, uv installs most packages first, on all cores. It reads none of pip's settings, so pip still chooses the
# build of torch, and installs whatever uv could not.
define install_packages
$(if $(filter 1,$(UV)),$(INSTALL) --no-deps torch uv)
$(if $(filter 1,$(UV)),-$(BIN)/uv pip install --quiet --system-certs --python $(BIN)/python --constraints constraints.txt $(1))
$(INSTALL) $(1)
endef

$(FOR_TEST): pyproject.toml $(VENV)/created
	$(call install_packages,$(QUICK))
	touch $@ $(VENV)/for-demo $(VENV)/with-etcd

$(STAMP): pyproject.toml $(VENV)/created
	$(call install_packages,$(DEVELOP))
	$(PIP) --no-deps --upgrade --target $(VENV)/transformers-4.57 \
		transformers==4.57.6 huggingface_hub==0.36.2 tokenizers==0.22.2 peft==0.17.1 datasets==4.3.0 httpx==0.28.1 httpcore==1.0.9
	$(PIP) --no-deps --upgrade --target $(VENV)/timm timm==1.1.0
	$(BIN)/python -c 'import torch._dynamo, lightning, peft, sklearn.datasets, transformers.trainer'  # compiles what is used
	touch $@ $(FOR_TEST) $(VENV)/for-demo $(addprefix $(VENV)/with-,demo etcd demo-finetune)

$(VENV)/for-campaigns: $(STAMP)
	$(INSTALL) --group clouds
	touch $@

clean:
	rm -rf $(VENV) out .pytest_cache .mypy_cache .ruff_cache .hypothesis
