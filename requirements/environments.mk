# The virtual environments and builds that the Makefile's tasks depend on. Each is made when it is first needed.
# PYTHON chooses the interpreter of a new environment. By default, requirements/venv finds or downloads one.
VENV ?= .venv
BIN := $(VENV)/bin
# Where requirements/venv downloads a Python. The installers then keep their caches there too, so that `make clean` removes everything.
DOWNLOADS := $(VENV)-python
CACHE_OPTION := $$(test ! -d $(DOWNLOADS) || echo --cache-dir $(DOWNLOADS)/cache)
PIP := $(BIN)/pip --disable-pip-version-check install $(CACHE_OPTION)
CREATED := $(VENV)/pyvenv.cfg
READY := $(VENV)/ready
SERVER := $(VENV)/server
TESTER := $(VENV)/tester
BUILDER := $(VENV)/builder
# `make run` and `make test` install only what they need, unless another target has installed more.
INSTALLED := $(firstword $(wildcard $(READY)) $(wildcard $(TESTER)) $(SERVER))
TESTABLE := $(firstword $(wildcard $(READY)) $(TESTER))
NATIVE := $(VENV)/native
SITE := $(VENV)-docs

# An environment is made again if it is incomplete or was moved, or if its interpreter is unsupported or gone.
.PHONY: $(shell requirements/venv check $(VENV) || echo $(CREATED))
$(CREATED):
	@requirements/venv create $(VENV)

$(SERVER): requirements/server.lock requirements/build.lock pyproject.toml $(CREATED)
	@echo 'Installing the packages that rusd needs into $(VENV), a download of 25 MB (about 30 s)'
	@$(PIP) --quiet --require-hashes -r requirements/server.lock -r requirements/build.lock
	@$(PIP) --quiet --no-deps --no-build-isolation -e .
	@touch $@

$(TESTER): requirements/test.lock pyproject.toml $(CREATED)
	@echo 'Installing the packages that `make test` needs into $(VENV), a download of 70 MB'
	@$(PIP) --quiet --no-compile --require-hashes -r $<
	@$(PIP) --quiet --no-deps --no-build-isolation -e .
	@touch $@

$(BUILDER): requirements/server.lock requirements/compile.lock $(CREATED)
	@echo 'Installing the packages that building rusd needs into $(VENV), a download of 40 MB'
	@$(PIP) --quiet --require-hashes -r requirements/server.lock -r requirements/compile.lock
	@touch $@

$(READY): requirements/dev.lock pyproject.toml $(CREATED)
	@echo "Installing the runtime and development dependencies into $(VENV), about 560 MB on disk"
	@# uv, one of these packages, installs the others in a fifth of pip's CPU time. It does not
	@# read pip.conf, so pip is the fallback where that file names the index.
	@awk '/^uv==/ {wanted = 1} wanted; !/\\$$/ {wanted = 0}' $< > $(VENV)/uv.lock
	@$(PIP) --quiet --require-hashes -r $(VENV)/uv.lock
	@$(BIN)/uv pip install $(CACHE_OPTION) --quiet --system-certs --python $(BIN)/python --require-hashes -r $< || \
		$(PIP) --quiet --require-hashes -r $<
	@$(PIP) --quiet --no-deps --no-build-isolation -e .
	@$(BIN)/python -m compileall -q -j 0 -x '/(mypy|mypyc|patroni|pbr|pip|playwright|psycopg|pygments|setuptools|wcwidth)/' $(VENV)/lib/python*/site-packages
	@touch $@

# The compiled build of rusd, as in a wheel.
$(NATIVE)/ready: $(READY) hatch_build.py $(shell find rusd -type f -not -name '*.pyc')
	$(BIN)/python -m tests.support.native $(NATIVE)
	@$(BIN)/python -m compileall -q $(NATIVE)/rusd
	@touch $@

# Sphinx is only needed here, so it has a virtual environment of its own.
$(SITE)/ready: requirements/docs.lock $(CREATED)
	$(BIN)/python -m venv --clear $(SITE)
	$(SITE)/bin/pip --disable-pip-version-check install --quiet --require-hashes -r $<
	@touch $@
