# Run `make` to list the targets. Needs make and python3; the rest is installed on demand.
# The Makefiles in bench/, packaging/ and tools/ include this one.

# orjson has no wheel for Python 3.15 on systems with a glibc older than 2.39, such as Debian 12.
PYTHON_VERSION := $(file <.python-version)
# If that version is not installed, it is downloaded. To use another interpreter, set PYTHON.
OWN_PYTHON := out/python
ifndef PYTHON
PYTHON := $(shell python$(PYTHON_VERSION) -c 'import sys; print(sys.executable)' 2>/dev/null || echo $(OWN_PYTHON)/bin/python)
endif
PYTHON_INSTALLED := $(if $(filter $(OWN_PYTHON)/%,$(PYTHON)),$(OWN_PYTHON)/.installed)
VENV := .venv
BIN := $(VENV)/bin
TOOLS := $(VENV)/tools
BUILDER := $(VENV)/builder
REQUIREMENTS := requirements
INSTALL_LOCKED := packaging/install_locked.sh
# Timeout per test, in seconds, for the long-running tests.
TIMEOUT := 7200
# Eight processes even on two cores, because the tests mostly wait. Each file runs in one process.
PARALLEL := --numprocesses 8 --dist loadfile --no-loadscope-reorder
QUICK_PARALLEL := --numprocesses 5 --dist loadfile --no-loadscope-reorder
# With STRICT=1, on the command line or in the environment, a test that needs its rerun fails the run,
# and so does a skipped test that tests/harness/skips.py does not list.
STRICT ?= 0
refuse_rerun = && { echo "These tests failed and then passed, which STRICT=1 does not allow. Fix their races." >&2; false; }
# The file that lists this run's reruns, of which tests/harness/reruns.py allows three.
ifndef RERUN_RECORD
RERUN_RECORD := out/reruns/$(shell date +%Y%m%d-%H%M%S)-$(shell echo $$PPID).txt
endif
# Run pytest as $(1), with the parallel options $(2). If tests fail, rerun them once, serially.
# Any status other than 1 fails the run immediately, such as the one that tests/harness/crashes.py gives a crash.
run_tests = $(1) $(2) || { [ $$? = 1 ] && echo "Rerunning the failed tests serially:" >&2 \
  && $(1) --last-failed --last-failed-no-failures none --maxfail 1 -rA --show-capture no --rerun-record=$(RERUN_RECORD) \
  $(if $(filter-out 0,$(STRICT)),$(refuse_rerun)); }
PYTEST := $(BIN)/python -m pytest
COMPILED := out/compiled
# The HTTP/3 binding in this checkout, if `make http3` has built one. The test targets keep it up to date.
BINDING := $(wildcard lb/net/quic.*.so)
# The compiled wheel includes HTTP/3 unless ACCORD_HTTP3=0, and its tests then fail without it.
WITH_HTTP3 := ACCORD_HTTP3=$(or $(ACCORD_HTTP3),1)
PYTEST_COMPILED := $(WITH_HTTP3) PYTHONSAFEPATH=1 $(COMPILED)/venv/bin/python -m pytest -o cache_dir=$(COMPILED)/cache
# `make load` tests the build that this interpreter has installed.
LOAD_PYTHON := $(BIN)/python
# More arguments for the program behind a target, such as OPTIONS=--cluster.
OPTIONS :=
# The pytest options with which `make test-ci` narrows the suites of `make test-full`.
SELECTION :=

.DEFAULT_GOAL := help
.PHONY: help run check lint types test-unit test test-ci test-full test-integration soak
.PHONY: integration-environment list-integration-parts integration-part
.PHONY: fmt docs site compiled compiled-wheel http3 load load-short clean compiler-packages bench packaging tools

help:
	@sed -n 's/^\([a-z0-9-]*\):.*## \(.*\)/  \1\t\2/p' $(firstword $(MAKEFILE_LIST)) | expand -t 23
ifeq ($(firstword $(MAKEFILE_LIST)),Makefile)
	@echo
	@echo "To list more targets, run:"
	@echo "  make -f bench/Makefile       Benchmarks"
	@echo "  make -f packaging/Makefile   Packages and releases"
	@echo "  make -f tools/Makefile       Dependency pins, generated files, the simulator and the fuzzers"
endif

# Without this rule, `make bench` would find the directory and succeed silently.
bench packaging tools:
	@echo "Run make -f $@/Makefile with one of these targets:"
	@$(MAKE) --no-print-directory -f $@/Makefile

run: $(VENV)/.installed ## Start the demo and its dashboard (for three instances: OPTIONS=--cluster)
	@exec $(BIN)/lb demo $(OPTIONS)

check: $(VENV)/.installed-dev ## Run `make lint`, `make types` and `make test-unit` (two minutes; needs only Python)
	@$(MAKE) --no-print-directory --jobs 3 --keep-going --output-sync lint types test-unit

lint: $(VENV)/.installed-dev
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/codespell
	$(BIN)/python tools/wording.py

types: $(VENV)/.installed-dev
	$(BIN)/mypy

test-unit: $(VENV)/.installed-dev $(BINDING)
	$(call run_tests,$(PYTEST) --suite unit,--numprocesses 2 --dist loadfile)

test: $(VENV)/.installed-dev $(BINDING) ## Run the unit tests and the core integration tests (about ten minutes; needs only Python)
	$(call run_tests,$(PYTEST) --suite quick,$(QUICK_PARALLEL))

# .ci/run leaves out the tests marked `heavy`, unless FULL=1 is set.
test-ci: SELECTION := $(if $(filter-out 0,$(FULL)),,--short)
test-ci: test-full

test-full: test-packages compiled $(TOOLS)/.installed $(BIN)/uv $(BINDING) ## Run all functional tests on the compiled build (needs root; shorter: `make test-ci`)
	$(call run_tests,$(PYTEST_COMPILED) --suite compiled $(SELECTION),$(PARALLEL))
	$(call run_tests,$(PYTEST) --suite pure $(SELECTION),$(QUICK_PARALLEL))

test-integration: integration-environment ## Run the tests marked `long`, with Docker, databases and systemd (needs root)
	$(PYTEST_COMPILED) --timeout $(TIMEOUT) -m 'long and not pure_only' --numprocesses 3 --dist loadfile
	$(PYTEST) --timeout $(TIMEOUT) -m 'long and pure_only' --numprocesses 3 --dist loadfile

# The qualification runs the same tests in parts. A part is FILE, or FILE:pure for the file's `pure_only` tests.
integration-environment: $(VENV)/.installed-dev integration-packages compiled $(TOOLS)/.installed $(BINDING)

list-integration-parts:
	$(PYTEST) -m long --collect-only --quiet --list-files=out/integration-parts.txt >&2
	cat out/integration-parts.txt

integration-part:
	$(if $(filter %:pure,$(PART)),$(PYTEST) -m 'long and pure_only',$(PYTEST_COMPILED) -m 'long and not pure_only') \
	  --timeout $(TIMEOUT) $(or $(PART:%:pure=%),$(error Set PART to a test file))

soak: test-packages compiled ## Inject faults under load on the compiled build (needs root; options: SECONDS=600, SEED=7, PART=cluster)
	PYTHONPATH=tests PYTHONSAFEPATH=1 $(COMPILED)/venv/bin/python -m soak.all --seconds $(or $(SECONDS),600) --seed $(or $(SEED),7) \
	  $(if $(PART),--only $(PART))

fmt: $(VENV)/.installed-dev ## Fix style and formatting automatically
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

docs: $(VENV)/.installed-dev ## Regenerate the reference pages, the role tables and the table of plugin traits from the code
	for page in access_log alarms cli decisions metrics plugin_api restart_keys role_tables; do \
	  PYTHONPATH=tools $(BIN)/python -m reference.$$page || exit 1; \
	done
	$(BIN)/python -m lb.config.display.reference > docs/reference/config.md
	$(BIN)/python tools/traits_table.py > lb/traits/table.py

site: $(TOOLS)/.installed ## Build the documentation site into out/site; any warning is an error
	$(BIN)/python tools/build_site.py $(TOOLS)/bin/zensical

# The wheel's files take precedence over the packages shared from .venv, and PYTHONSAFEPATH excludes the checkout.
compiled: compiled-wheel $(VENV)/.installed-dev ## Build a compiled wheel, or use WHEEL=FILE, and install it into out/compiled/venv
	$(BIN)/python -m venv --without-pip $(COMPILED)/venv
	$(BIN)/pip --python $(COMPILED)/venv/bin/python install --quiet --no-deps --no-index $(COMPILED)/*.whl
	$(BIN)/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))' \
	  >$$(echo $(COMPILED)/venv/lib/python*/site-packages)/test_dependencies.pth
	ln -s $(abspath $(TOOLS)) $(COMPILED)/venv/tools
	cp tests/harness/refuse_checkout.py $(COMPILED)/venv/lib/python*/site-packages
	echo 'import refuse_checkout' >$$(echo $(COMPILED)/venv/lib/python*/site-packages)/refuse_checkout.pth
	@# The wheels of a release lack the binding, which is added to its other files in the same way.
	[ "$(ACCORD_HTTP3)" = 0 ] || $(COMPILED)/venv/bin/lb version | grep -q 'with HTTP/3' \
	  || $(BIN)/python tools/build_http3.py --output $(COMPILED)/venv/lib/python*/site-packages/lb/net
	$(COMPILED)/venv/bin/lb version | grep compiled

# This needs none of the tests' packages, so `make --jobs` can compile while it installs them.
compiled-wheel: $(if $(WHEEL),,$(BUILDER)/.installed) compiler-packages
	rm -rf $(COMPILED)
	$(if $(WHEEL),install -D -t $(COMPILED) $(WHEEL),ACCORD_COMPILE=1 $(WITH_HTTP3) $(BUILDER)/bin/python -m hatchling build -t wheel -d $(COMPILED))

http3: $(VENV)/.installed-dev compiler-packages ## Build the optional HTTP/3 binding into this checkout
	$(BIN)/python tools/build_http3.py
	$(BIN)/python -c 'import lb.net.quic'

$(BINDING): lb/net/quic.pyx lb/net/quic_libraries.pxd tools/build_http3.py | $(VENV)/.installed-dev
	$(BIN)/python tools/build_http3.py

load: $(VENV)/.installed $(TOOLS)/.installed ## Load-test the demo with locust (for 15 seconds: `make load-short`)
	LOCUST=$(TOOLS)/bin/locust $(LOAD_PYTHON) bench/load.py

# This checks that the load test works. Its latency limit allows for a slow, shared machine.
load-short:
	LOAD_SHAPE=soak LOAD_SECONDS=15 LOAD_USERS=28 LOAD_P99_MS_MAX=2000 $(MAKE) load

clean: ## Remove the virtual environment, caches and build output
	rm -rf $(VENV) out dist .mypy_cache .ruff_cache .pytest_cache .hypothesis $(BINDING) lb/net/quic.libs

# An editable install: edits take effect immediately, and only changed dependencies cause a reinstall.
$(VENV)/.installed: pyproject.toml $(REQUIREMENTS)/run.txt $(VENV)/pyvenv.cfg
	@echo "Installing Accord's dependencies (only once; about 30 seconds)" >&2
	@$(INSTALL_LOCKED) $(REQUIREMENTS)/run.txt $(BIN)/pip install
	@$(BIN)/pip install --quiet --no-deps --no-index --no-build-isolation --editable .
	@touch $@

$(VENV)/.installed-dev: $(VENV)/.installed $(REQUIREMENTS)/dev.txt
	@echo "Installing the test dependencies (only once)" >&2
	@$(INSTALL_LOCKED) $(REQUIREMENTS)/dev.txt $(BIN)/pip install
	@touch $@

# Tools have their own environment, so that their dependencies cannot affect Accord or its tests.
$(TOOLS)/.installed: $(REQUIREMENTS)/tools.txt $(VENV)/pyvenv.cfg
	@echo "Installing locust and the generators for the documentation site and the API client (once)" >&2
	@$(PYTHON) -m venv --clear $(TOOLS)
	@$(INSTALL_LOCKED) $< $(TOOLS)/bin/pip install
	@touch $@

# mypyc reads the installed packages, and the tests' packages can hide an error that stops a user's build.
$(BUILDER)/.installed: $(REQUIREMENTS)/release.txt $(VENV)/pyvenv.cfg
	@echo "Installing the compiler's Python packages (once)" >&2
	@$(BIN)/python -m venv --clear --without-pip $(BUILDER)
	@$(INSTALL_LOCKED) $< $(BIN)/pip --python $(BUILDER)/bin/python install --no-compile
	@touch $@

$(BIN)/uv: requirements/uv.txt | $(VENV)/pyvenv.cfg
	@$(INSTALL_LOCKED) $< $(BIN)/pip install
	@touch $@

$(OWN_PYTHON)/.installed:
	@echo "Python $(PYTHON_VERSION) is missing, so conda-forge's build is installed in $(OWN_PYTHON) (only once)" >&2
	@PYTHON=python3 packaging/install_packages.sh venv
	@python3 -m venv --clear $(OWN_PYTHON)-installer
	@$(INSTALL_LOCKED) $(REQUIREMENTS)/rattler.txt $(OWN_PYTHON)-installer/bin/pip install
	@$(OWN_PYTHON)-installer/bin/python packaging/install_python.py $(PYTHON_VERSION) $(OWN_PYTHON)
	@rm -r $(OWN_PYTHON)-installer
	@touch $@

# A virtual environment is recreated if its Python is too old, or has changed so that it finds no packages.
IS_SUPPORTED := import sys; sys.exit(sys.version_info < (3, 14))
BROKEN_VENV := $(shell [ ! -d $(VENV) ] || $(BIN)/python -c 'import pip; $(IS_SUPPORTED)' 2>/dev/null || echo recreate-venv)
.PHONY: recreate-venv

$(VENV)/pyvenv.cfg: $(BROKEN_VENV) | $(PYTHON_INSTALLED)
	@$(PYTHON) -c '$(IS_SUPPORTED)' \
	  || { echo "Accord needs Python 3.14 or newer. Leave PYTHON unset, and make finds or downloads one." >&2; exit 1; }
	@PYTHON=$(PYTHON) packaging/install_packages.sh venv
	@rm -rf $(VENV)
	@$(PYTHON) -m venv $(VENV)

# The prerequisite GROUP-packages installs the missing system packages of that group.
%-packages:
	@PYTHON=$(PYTHON) packaging/install_packages.sh $*

# The headers must be those of the environment's Python.
compiler-packages: | $(VENV)/pyvenv.cfg
	@PYTHON=$(abspath $(BIN))/python packaging/install_packages.sh compiler
