# Tasks that are needed rarely: dependency pins, generated files, the simulator, the fuzzers and the day in production.
# To list the targets, run `make -f tools/Makefile` in the root of the checkout.

ifeq ($(wildcard tools/Makefile),)
$(error Run this in the root of the checkout: make -f tools/Makefile TARGET)
endif
include Makefile

OLDEST := out/oldest
AUDIT := out/audit
DJANGO := out/django
# One lock file for all supported Python versions and architectures, with the hash of each file.
LOCK = $(BIN)/uv pip compile --quiet --upgrade --universal --python-version $(PYTHON_VERSION) --generate-hashes \
  --no-annotate --custom-compile-command "make -f tools/Makefile lock"

.PHONY: lock newest oldest audit lock-oldest compat-list sizes transcripts pictures recording simulate explore mutants mutation-tests soak-deep paths nginx-import day

lock: $(BIN)/uv ## Pin the latest dependency versions in requirements/
	$(LOCK) pyproject.toml --group test --group lint --output-file $(REQUIREMENTS)/dev.txt
	$(LOCK) pyproject.toml --group build --constraint $(REQUIREMENTS)/dev.txt --output-file $(REQUIREMENTS)/run.txt
	$(LOCK) --group bench --group site --group openapi --output-file $(REQUIREMENTS)/tools.txt
	$(LOCK) pyproject.toml --group release --constraint $(REQUIREMENTS)/dev.txt --output-file $(REQUIREMENTS)/release.txt
	$(LOCK) --group installer --output-file $(REQUIREMENTS)/uv.txt
	$(subst $(PYTHON_VERSION),3.11,$(LOCK)) --group rattler --output-file $(REQUIREMENTS)/rattler.txt
	$(LOCK) --group audit --output-file $(REQUIREMENTS)/audit.txt
	$(LOCK) --group frameworks --output-file $(REQUIREMENTS)/frameworks.txt

newest: ## Run `make test` with the latest dependency versions, in a separate environment
	rm -rf out/newest && mkdir -p out/newest
	$(MAKE) -f tools/Makefile lock REQUIREMENTS=out/newest
	$(MAKE) test REQUIREMENTS=out/newest VENV=out/newest/venv

oldest: lock-oldest ## Run `make test` with the lowest allowed dependency versions, in a separate environment
	rm -rf $(OLDEST)/venv
	$(LOCK) pyproject.toml --all-extras --group test --group lint --constraint $(OLDEST)/run.txt --output-file $(OLDEST)/dev.txt
	cp $(REQUIREMENTS)/tools.txt $(OLDEST)
	$(MAKE) test REQUIREMENTS=$(OLDEST) VENV=$(OLDEST)/venv

# dev.txt has the pins of the optional libraries that the release files include.
audit: $(AUDIT)/.installed lock-oldest ## Check the pinned and the lowest allowed dependency versions for known vulnerabilities
	failed=0; for file in $(REQUIREMENTS)/run.txt $(REQUIREMENTS)/dev.txt $(REQUIREMENTS)/release.txt $(OLDEST)/run.txt; do \
	  echo "Checking $$file" >&2; \
	  $(AUDIT)/bin/pip-audit --strict --disable-pip --progress-spinner off --requirement $$file || failed=1; \
	done; exit $$failed

lock-oldest: $(BIN)/uv
	@mkdir -p $(OLDEST)
	$(LOCK) pyproject.toml --all-extras --group build --resolution lowest-direct --output-file $(OLDEST)/run.txt

$(AUDIT)/.installed: $(REQUIREMENTS)/audit.txt $(VENV)/pyvenv.cfg
	@$(PYTHON) -m venv --clear $(AUDIT)
	@$(INSTALL_LOCKED) $< $(AUDIT)/bin/pip install
	@touch $@

compat-list: $(VENV)/.installed-dev ## Add new interfaces to the list of those that must stay compatible
	PYTHONPATH=tests $(BIN)/python -m compat.current
	PYTHONPATH=tests $(BIN)/python -m registry.recorded

sizes: $(VENV)/.installed ## List the files, functions and pages that have grown unusually large; this fails nothing
	@$(BIN)/python tools/sizes.py

transcripts: $(VENV)/.installed-dev ## Regenerate the consensus test transcripts in tests/raft/
	PYTHONPATH=tests $(BIN)/python -m raft.transcripts

pictures: $(VENV)/.installed-dev ## Regenerate the dashboard screenshots in docs/pictures
	LB_PICTURES=$(CURDIR)/docs/pictures $(BIN)/pytest -q tests/admin/test_dashboard_views.py -k fits -m ''

recording: $(VENV)/.installed-dev test-packages ## Record the README's commands on a real cluster, as docs/pictures/recording.svg
	PYTHONPATH=tests unshare --user --map-root-user --net $(BIN)/python -m docs_site.recording $(or $(SVG),docs/pictures/recording.svg)

simulate: $(VENV)/.installed-dev ## Run the consensus simulator (options: SEED=7, SECONDS=600, RULE=paxos, LONG=1)
	PYTHONPATH=tests $(BIN)/python -m simulator $(if $(SEED),--seed $(SEED)) $(if $(SECONDS),--seconds $(SECONDS)) $(if $(RULE),--rule $(RULE)) $(if $(LONG),--long)

explore: $(VENV)/.installed-dev ## Search the consensus core exhaustively, with larger bounds than the tests
	PYTHONPATH=tests $(BIN)/python -m simulator.exhaustive

mutants: $(VENV)/.installed-dev ## Check that the simulator detects bugs injected into the consensus core
	PYTHONPATH=tests $(BIN)/python -m simulator.run_mutants

mutation-tests: $(VENV)/.installed-dev ## Check that unit tests notice small changes to the code (AREA=access, attempts, balance, http, logins, overload, registry, raft or a module's path; options: SURVIVORS=1, JOBS=2)
	PYTHONPATH=tools PYTHONHASHSEED=0 nice -n 15 $(BIN)/python -u -m mutation $(AREA) $(if $(SURVIVORS),--survivors) $(if $(JOBS),--jobs $(JOBS))

soak-deep: $(VENV)/.installed-dev compiler-packages ## Run the simulator and the fuzzers for a long time (options: SECONDS=600 each, EXAMPLES=10000)
	SIMULATOR_SECONDS=$(or $(SECONDS),600) $(BIN)/python -m pytest --timeout $(TIMEOUT) tests/simulator
	WIRE_SECONDS=$(or $(SECONDS),100) WIRE_SEED=$(or $(SEED),7) $(BIN)/python -m pytest --timeout $(TIMEOUT) tests/wire/conformance/test_fuzz.py tests/wire/conformance/test_fuzz_nginx.py tests/http1/test_fast_parser.py
	HELLO_EXAMPLES=$(or $(EXAMPLES),100000) $(BIN)/python -m pytest --timeout $(TIMEOUT) tests/net/test_client_hello.py
	PLUGIN_EXAMPLES=$(or $(EXAMPLES),10000) $(BIN)/python -m pytest --timeout $(TIMEOUT) tests/wire/plugins/test_plugin_properties.py
	PYTHONPATH=tests $(BIN)/python -m quic.fuzzer --seconds $(or $(SECONDS),600) --seed $(or $(SEED),7)

paths: $(VENV)/.installed-dev frameworks-packages ## Check path rules against real servers (needs root; options: SPELLINGS=600, SEED=7)
	PATH_SPELLINGS=$(or $(SPELLINGS),600) PATH_SEED=$(or $(SEED),7) $(PYTEST) --timeout $(TIMEOUT) -m long -rP tests/e2e/paths

nginx-import: $(VENV)/.installed-dev test-packages ## Compare imported configs with real nginx (options: CONFIGS=1000, SEED=0)
	PYTHONPATH=tests $(BIN)/python -m wire.generated_nginx --count $(or $(CONFIGS),1000) --first $(or $(SEED),0)

# NEW and OLD are each a bundle's archive or an installed `lb`. By default, NEW is the result of
# `make -f packaging/Makefile bundle`, and OLD is the newest release.
day: $(VENV)/.installed-dev day-packages $(TOOLS)/.installed $(DJANGO)/.installed ## Run a day in production in an hour (needs root; options: SECONDS=3600, SEED=7, NEW=FILE, OLD=FILE)
	PYTHONPATH=tests $(BIN)/python -m soak.day --seconds $(or $(SECONDS),3600) --seed $(or $(SEED),7) \
	  --new $(or $(NEW),out/bundle/accord-lb-*-linux-$$(uname -m).tar.gz) $(if $(OLD),--old $(OLD)) \
	  --gunicorn $(DJANGO)/bin/gunicorn $(OPTIONS)

# The example has version ranges instead of a lock file, and gets the newest releases as its readers do.
$(DJANGO)/.installed: examples/django/requirements.txt $(VENV)/pyvenv.cfg
	@$(PYTHON) -m venv --clear $(DJANGO)
	@$(DJANGO)/bin/pip install --quiet --requirement $< 'psycopg[binary]>=3.2'
	@touch $@
