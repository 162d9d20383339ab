# Every target works from a bare checkout: it needs make and Python 3. Without Python 3.11 to 3.14, it downloads one.
include requirements/environments.mk

LOCK = $(BIN)/uv pip compile --quiet --universal --python-version 3.11 --generate-hashes --no-emit-index-url $(LOCK_ARGS)
# Not the whole checkout, in which a user may have saved the README's examples.
SOURCES := benchmarks cluster docs protos rusd tests hatch_build.py
RUFF = $(BIN)/ruff check $(SOURCES) && $(BIN)/ruff format --check $(SOURCES)
DATA ?= default.etcd
CLUSTER_DATA ?= cluster.etcd
CERTS ?= certs
IMAGE ?= rusd
SEED ?= $(shell date +%s)
# If this were set, every member and every pytest run would recompile all modules.
export PYTHONDONTWRITEBYTECODE :=
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/rusd-tests

.DEFAULT_GOAL := help
.PHONY: help run cluster certs test slow lint debian protos chart-files helm-lab docs bench kubernetes suites matrix soak
.PHONY: coverage dist image lock clean

EVERYDAY := run cluster test certs dist image docs clean
TARGETS = sed -nE 's/^([a-z-]+):.*\#\# /  \1\t/p' $(MAKEFILE_LIST) | expand -t 15

help:
	@echo 'Everyday:'
	@for target in $(EVERYDAY); do $(TARGETS) | grep "^  $$target "; done
	@echo 'Development (the Makefile describes the options of each target):'
	@$(TARGETS) | grep -v $(patsubst %,-e '^  % ',$(EVERYDAY))

# On a terminal, the log shows only warnings and errors, unless ETCD_LOG_LEVEL is set. DATA: the data directory.
run: $(INSTALLED)  ## start one member on 127.0.0.1:2379
	@if [ -t 2 ]; then export ETCD_LOG_LEVEL=$${ETCD_LOG_LEVEL:-warn}; fi; \
	exec $(BIN)/rusd --data-dir $(DATA) --log-format console

# The client ports are 2379, 22379 and 32379. CLUSTER_DATA: the directory for data and logs.
cluster: $(INSTALLED)  ## start three members on this machine
	@$(BIN)/python -m cluster.local --data $(CLUSTER_DATA) $(CLUSTER_ARGS)

# CERTS: another directory. CERTS_ARGS="--host ADDRESS --user NAME": what to issue certificates for.
certs: $(INSTALLED)  ## create or renew TLS certificates in ./certs
	@$(BIN)/python -m cluster.tls --out $(CERTS) $(CERTS_ARGS)

# A path in PYTEST_ARGS also selects its slow and soak tests, which need all development packages.
test: $(if $(PYTEST_ARGS),$(READY),$(TESTABLE))  ## run ruff and the quick tests
	$(RUFF)
	$(BIN)/pytest $(PYTEST_ARGS)

# If etcd cannot be built, the tests that need it say so.
# ONLY: these jobs of tests/support/jobs.py.
slow: $(READY)  ## run `make lint` and the slow tests
	@for version in 3.5 3.7; do tests/fetch-etcd $$version >/dev/null || true; done
	VENV=$(VENV) $(BIN)/python -m tests.support.jobs slow $(ONLY)

# Tracing slows the members, so a test may time out. The report is printed even then.
coverage: export COVERAGE_FILE := $(abspath $(VENV))/coverage/data
# PYTEST_ARGS: these tests. "-m 'not slow'" adds the soak tests that need only PyPI.
coverage: $(READY)  ## report the quick and medium tests' branch coverage
	rm -rf $(VENV)/coverage && mkdir $(VENV)/coverage
	$(BIN)/coverage run -m pytest -p tests.mutation.line_recorder $(or $(PYTEST_ARGS),-m 'not (slow or soak)'); status=$$?; \
		$(BIN)/python -m tests.support.branch_coverage && exit $$status

# It needs root and debootstrap. ONLY=trixie: one release.
debian:  ## follow the README in a minimal Debian 12 and 13
	$(or $(PYTHON),python3) -m tests.e2e.containers.quick_start $(ONLY)

# mypy is incremental. A fresh clone starts from the cache of the last run in any clone.
lint: $(READY)  ## run ruff and mypy, and check the generated code
	$(RUFF)
	@test -e .mypy_cache || tar -xf $(CACHE)/mypy.tar 2>/dev/null || true
	$(BIN)/mypy
	@mkdir -p $(CACHE) && tar -cf $(CACHE)/mypy.$$$$ .mypy_cache && mv $(CACHE)/mypy.$$$$ $(CACHE)/mypy.tar
	$(BIN)/python protos/generate.py --check

protos: $(READY)  ## regenerate rusd/pb from protos/
	$(BIN)/python protos/generate.py

chart-files: $(READY)  ## regenerate the files derived from the Helm chart
	PATH="$$(tests/support/fetch-helm):$$PATH" $(BIN)/python -m cluster.helm.generate

# It needs root, and the programs that tests/e2e/containers/lab.sh lists.
helm-lab: $(READY)  ## test the Helm chart on a real Kubernetes node
	$(BIN)/python -m tests.e2e.containers.image --no-checks $(IMAGE_ARGS) $(VENV)/image.tar
	PATH="$$(tests/support/fetch-helm):$$PATH" tests/e2e/containers/lab $(VENV)/image.tar python -m tests.e2e.helm_lab

docs: $(INSTALLED) $(SITE)/ready  ## build the documentation website into site/
	rm -rf site $(SITE)/source
	mkdir -p $(SITE)/source/reference
	cp -r CHANGELOG.md CONTRIBUTING.md SECURITY.md docs examples tests benchmarks cluster $(SITE)/source
	cat README.md docs/site/navigation.md > $(SITE)/source/README.md
	$(BIN)/python docs/site/reference.py $(SITE)/source/reference
	$(SITE)/bin/sphinx-build --quiet --fail-on-warning --keep-going -c docs/site -d $(SITE)/doctrees $(SITE)/source site
	cp -r docs/pictures site/docs
	cp site/README.html site/index.html
	@echo 'Read it: $(BIN)/python -m http.server --directory site 8000, then http://127.0.0.1:8000'

# Members run compiled, as users have them. For another Python: PYTHON=python3.12 VENV=.venv-3.12
bench kubernetes suites: export PYTHONPATH := $(abspath $(NATIVE))
bench: COST := $(filter cost,$(ONLY))
bench: MODULE := $(filter isolation shapes,$(ONLY))
# It writes docs/benchmarks.md. ONLY=everyday, production, tool, fleet, members, replicas, standby, logins, export or sizing: one section.
# ONLY=isolation: beside abusive clients. ONLY=shapes: the worst request shapes.
# ONLY=cost BASE=COMMIT: CPU time per request and while idle, against that commit.
bench: $(NATIVE)/ready  ## benchmark rusd against etcd 3.7
	$(BIN)/python -m benchmarks$(if $(MODULE),.$(MODULE))$(if $(COST),.versions $(BASE) $(NATIVE),$(if $(filter-out $(MODULE),$(ONLY)), --only '$(ONLY)')) $(BENCH_ARGS)
	$(if $(ONLY)$(BENCH_ARGS),,PATH="$$(tests/fetch-etcd 3.7):$$PATH" $(BIN)/python -m benchmarks.archive)

kubernetes: $(NATIVE)/ready  ## run Kubernetes' control plane on rusd and on etcd
	$(BIN)/python -m tests.e2e.kubernetes $(KUBERNETES_ARGS)
	$(if $(KUBERNETES_ARGS),,$(BIN)/python -m tests.e2e.kubernetes.archive)
	$(if $(KUBERNETES_ARGS),,$(BIN)/python -m tests.e2e.kubernetes.standby)
	$(if $(KUBERNETES_ARGS),,$(BIN)/python -m tests.e2e.kubernetes.runaway)

# It takes an hour. SUITES_ARGS="--only PATTERN": these tests.
suites: $(NATIVE)/ready  ## run etcd's own test suites on rusd and on etcd
	$(BIN)/python -m tests.e2e.suites $(SUITES_ARGS)

matrix: $(READY)  ## simulate all combinations of disk states and start orders
	$(BIN)/python -m tests.sim.matrix

.PHONY: spec
# It needs Java. ONLY: these checks, or the traces of these seeds. TLA2TOOLS: another jar.
spec: $(TESTABLE)  ## check Raft's TLA+ specification, and the code against it
	$(BIN)/python -m tests.spec $(ONLY)

# ONLY: these jobs of tests/support/jobs.py. MINUTES: the time for each simulation.
soak: $(READY)  ## run the long checks, and record their results
	VENV=$(VENV) SEED=$(SEED) $(BIN)/python -m tests.support.jobs soak $(ONLY)

dist: $(if $(wildcard $(READY)),$(READY),$(BUILDER))  ## build the wheel and the source distribution into dist/
	$(BIN)/python -m build --no-isolation

# IMAGE: its name. IMAGE_ARGS: options of docker build.
image:  ## build the container image
	docker build $(IMAGE_ARGS) -f cluster/Dockerfile -t $(IMAGE) .

include cluster/release.mk

# LOCK_ARGS=--upgrade: with the newest versions.
lock: $(READY)  ## regenerate the lock files from pyproject.toml
	$(LOCK) --group dev pyproject.toml -o requirements/dev.lock
	$(LOCK) --constraint requirements/dev.lock pyproject.toml -o requirements/server.lock
	$(LOCK) --constraint requirements/dev.lock --extra archive pyproject.toml -o requirements/image.lock
	$(LOCK) --constraint requirements/dev.lock --extra archive --group test pyproject.toml -o requirements/test.lock
	$(LOCK) --constraint requirements/dev.lock --group build -o requirements/build.lock
	$(LOCK) --constraint requirements/dev.lock --group build --group compile -o requirements/compile.lock
	$(LOCK) --group docs -o requirements/docs.lock

clean:  ## remove the virtual environment, a downloaded Python and build output
	rm -rf $(VENV) $(DOWNLOADS) $(SITE) dist site
