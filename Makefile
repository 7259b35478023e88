# Run `make` to list the targets. Needs make and python3 (3.11 or newer); the rest is installed on demand.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
TOOLS := $(VENV)/tools
REQUIREMENTS := requirements
# Unattended upgrades often hold the package manager's locks on a new machine. Wait this many seconds.
APT_LOCK_TIMEOUT := 1200
APT := apt-get install -y --no-install-recommends -o DPkg::Lock::Timeout=$(APT_LOCK_TIMEOUT)
# While this script exists, installing a package does not start its service.
APT_POLICY := /usr/sbin/policy-rc.d
# Debian packages needed by the end-to-end tests, the benchmarks and the load test.
TEST_PACKAGES := nginx-light haproxy nghttp2-client wrk curl chromium openssl slowhttptest strace tmux prometheus etcd-server redis-server zookeeperd pebble bind9 iproute2
# Timeout per test, in seconds, for the long-running tests.
TIMEOUT := 7200
# Six processes even on two cores: tests often wait, and four left 25% idle. Each file runs in one process.
PARALLEL := --numprocesses 6 --dist loadfile --no-loadscope-reorder
QUICK_PARALLEL := --numprocesses 4 --dist loadfile --no-loadscope-reorder
# Run pytest as $(1), with the parallel options $(2). If tests fail, rerun them once, serially (docs/decisions/0024).
# Any status other than 1 fails the run immediately, such as the one that tests/harness/crashes.py gives a crash.
run_tests = $(1) $(2) || { [ $$? = 1 ] && echo "Rerunning the failed tests serially:" >&2 \
  && $(1) --last-failed --last-failed-no-failures none --maxfail 1 -rA --show-capture no; }
PYTEST := $(BIN)/python -m pytest
COMPILED := out/compiled
OLDEST := out/oldest
AUDIT := out/audit
# The HTTP/3 binding in this checkout, if `make http3` has built one. The test targets keep it up to date.
BINDING := $(wildcard lb/net/quic.*.so)
# The compiled wheel includes HTTP/3 unless ACCORD_HTTP3=0, and its tests then fail without it.
WITH_HTTP3 := ACCORD_HTTP3=$(or $(ACCORD_HTTP3),1)
PYTEST_COMPILED := $(WITH_HTTP3) PYTHONSAFEPATH=1 $(COMPILED)/venv/bin/python -m pytest -o cache_dir=$(COMPILED)/cache
# `make load` tests the build that this interpreter has installed.
LOAD_PYTHON := $(BIN)/python
# Output of `make bench`. To keep a table, save it as bench/results/DATE.md.
RESULT ?= out/bench.md
# More arguments for the script behind a benchmark target, such as OPTIONS='--rounds 1'.
OPTIONS :=
# `make bench` passes OPTIONS to bench/compare.py, and these to its other scripts.
EDGE_OPTIONS :=
STRESS_OPTIONS :=
CERTIFICATES_OPTIONS :=
HOSTS_OPTIONS :=
TCP_OPTIONS :=
HTTP3_OPTIONS :=
# The HTTP/3 benchmark needs a newer Caddy than Debian 12's. micromamba installs it here.
CONDA_CADDY := out/caddy/bin/caddy
HTTP3_CADDY ?= $(CONDA_CADDY)
BENCH_PACKAGES := nginx-light haproxy caddy wrk openssl iproute2 nghttp2-client pebble

.DEFAULT_GOAL := help
.PHONY: http3 sign publish-image publish
.PHONY: help run demo-cluster check test-unit test compiled test-wheel test-full deb release tag lint types fmt transcripts site docs compat-list lock newest bench bench-cluster instructions instructions-python load load-short pictures recording clean simulate mutants soak soak-deep test-packages soak-packages bench-packages release-packages bench-cluster-packages instructions-packages
.PHONY: oldest audit lock-oldest

help: ## List the targets
	@sed -n 's/^\([a-z0-9-]*\):.*## \(.*\)/  make \1\t\2/p' Makefile | expand -t 26

run: $(VENV)/.installed ## Start the demo with three sample backends and the dashboard; stop it with Ctrl-C
	@exec $(BIN)/lb demo

demo-cluster: $(VENV)/.installed ## Start a demo cluster of three instances
	@exec $(BIN)/lb demo --cluster

check: $(VENV)/.installed-dev ## Run lint, types and the unit tests (under two minutes; needs no root or system package)
	@$(MAKE) --no-print-directory --jobs 3 --keep-going --output-sync lint types test-unit

test-unit: $(VENV)/.installed-dev $(BINDING) ## Run only the unit tests
	$(call run_tests,$(PYTEST) --suite unit,--numprocesses 2 --dist loadfile)

test: $(VENV)/.installed-dev $(BINDING) ## Run the unit tests and the core integration tests (five minutes; needs only Python)
	$(call run_tests,$(PYTEST) --suite quick,$(QUICK_PARALLEL))

test-full: compiled $(TOOLS)/.installed test-packages $(BINDING) ## Run all functional tests on the compiled build (needs root)
	$(call run_tests,$(PYTEST_COMPILED) --suite compiled,$(PARALLEL))
	$(call run_tests,$(PYTEST) --suite pure,$(QUICK_PARALLEL))

test-wheel: compiled ## Run the core integration tests on the compiled build (option: WHEEL=FILE)
	$(call run_tests,$(PYTEST_COMPILED) --suite core,$(QUICK_PARALLEL))

# The wheel's files take precedence over the packages shared from .venv, and PYTHONSAFEPATH excludes the checkout.
compiled: $(VENV)/.installed-dev compiler-packages ## Build a compiled wheel, or use WHEEL=FILE, and install it into out/compiled/venv
	rm -rf $(COMPILED)
	$(if $(WHEEL),install -D -t $(COMPILED) $(WHEEL),ACCORD_COMPILE=1 $(WITH_HTTP3) $(BIN)/python -m hatchling build -t wheel -d $(COMPILED))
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

http3: $(VENV)/.installed-dev compiler-packages ## Build the optional HTTP/3 binding into this checkout
	$(BIN)/python tools/build_http3.py
	$(BIN)/python -c 'import lb.net.quic'

$(BINDING): lb/net/quic.pyx lb/net/quic_libraries.pxd tools/build_http3.py | $(VENV)/.installed-dev
	$(BIN)/python tools/build_http3.py

simulate: $(VENV)/.installed-dev ## Run the consensus simulator (options: SEED=7, SECONDS=600, RULE=paxos, LONG=1)
	PYTHONPATH=tests $(BIN)/python -m simulator $(if $(SEED),--seed $(SEED)) $(if $(SECONDS),--seconds $(SECONDS)) $(if $(RULE),--rule $(RULE)) $(if $(LONG),--long)

mutants: $(VENV)/.installed-dev ## Check that the simulator detects bugs injected into the consensus core
	PYTHONPATH=tests $(BIN)/python -m simulator.run_mutants

soak: compiled $(TOOLS)/.installed test-packages soak-packages $(BINDING) ## Run the long load and fault injection tests (options: SECONDS=600, SEED=7)
	PYTHONPATH=tests $(BIN)/python -m soak --seconds $(or $(SECONDS),600) --seed $(or $(SEED),7)
	-PYTHONPATH=tests $(BIN)/python -m soak.reloads  # Informational, so a failure is ignored.
	$(PYTEST_COMPILED) --timeout $(TIMEOUT) -m 'long and not pure_only' --numprocesses 3 --dist loadfile
	$(PYTEST) --timeout $(TIMEOUT) -m 'long and pure_only' --numprocesses 3 --dist loadfile
	PYTHONPATH=tests $(BIN)/python -m soak.cluster --seconds $(or $(SECONDS),600) --seed $(or $(SEED),7)
	PYTHONPATH=tests $(BIN)/python -m soak.drills --seconds $(or $(SECONDS),600) --seed $(or $(SEED),7)
	PYTHONPATH=tests $(BIN)/python -m soak.memory
	CHAOS_SECONDS=$(or $(SECONDS),600) CHAOS_SEED=$(or $(SEED),7) $(BIN)/python -m pytest --timeout $(TIMEOUT) -s tests/chaos
	RELOADS=1000 $(BIN)/python -m pytest --timeout $(TIMEOUT) tests/e2e/faults/test_faults_processes.py -k many_reloads
	PYTHONPATH=tests $(BIN)/python -m soak.servers --seed $(or $(SEED),7)
	PYTHONPATH=tests $(BIN)/python -m soak.restarts --clients 1000 --times 6
	PYTHONPATH=tests $(BIN)/python -m soak.restarts --how upgrade --clients 1000 --times 3

soak-deep: $(VENV)/.installed-dev compiler-packages ## Run the simulator and the fuzzers for a long time (options: SECONDS=600 each, EXAMPLES=10000)
	SIMULATOR_SECONDS=$(or $(SECONDS),600) $(BIN)/python -m pytest --timeout $(TIMEOUT) tests/simulator
	WIRE_SECONDS=$(or $(SECONDS),100) WIRE_SEED=$(or $(SEED),7) $(BIN)/python -m pytest --timeout $(TIMEOUT) tests/wire/conformance/test_fuzz.py tests/wire/conformance/test_fuzz_nginx.py tests/http1/test_fast_parser.py
	HELLO_EXAMPLES=$(or $(EXAMPLES),100000) $(BIN)/python -m pytest --timeout $(TIMEOUT) tests/net/test_client_hello.py
	PLUGIN_EXAMPLES=$(or $(EXAMPLES),10000) $(BIN)/python -m pytest --timeout $(TIMEOUT) tests/wire/plugins/test_plugin_properties.py
	PYTHONPATH=tests $(BIN)/python -m quic.fuzzer --seconds $(or $(SECONDS),600) --seed $(or $(SEED),7)

deb: $(VENV)/$(if $(WHEEL),.installed,.installed-dev) $(BIN)/uv ## Build a package for this Debian release into out/ (option: WHEEL=FILE)
	@$(call have_programs,strip) || $(call apt_install,binutils)
	@packaging/debian/build.sh $(VENV) $(or $(DEB),out)

release: $(VENV)/.installed-dev $(BIN)/uv compiler-packages release-packages ## Build and test all release files in out/release/
	$(BIN)/python packaging/release.py

tag: $(VENV)/.installed ## Check the release prerequisites and tag this commit
	$(BIN)/python packaging/tag.py

sign: ## Sign the checksums in out/release/ (RELEASE_KEY=FILE)
	$(PYTHON) packaging/publish.py sign

publish-image: ## Push the images in out/release/ as one multi-architecture image (IMAGE=REGISTRY/NAME)
	@$(call have_programs,skopeo) || $(call apt_install,skopeo)
	$(PYTHON) packaging/publish.py image

publish: ## Create a GitHub release with the files in out/release/
	@$(call have_programs,gh) || $(call apt_install,gh)
	$(PYTHON) packaging/publish.py files

lint: $(VENV)/.installed-dev ## Check style, format and spelling
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/codespell

types: $(VENV)/.installed-dev ## Check types
	$(BIN)/mypy

fmt: $(VENV)/.installed-dev ## Fix style and formatting automatically
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

transcripts: $(VENV)/.installed-dev ## Regenerate the consensus test transcripts in tests/raft/
	PYTHONPATH=tests $(BIN)/python -m raft.transcripts

site: $(TOOLS)/.installed ## Build the documentation site into out/site; any warning is an error
	$(BIN)/python tools/build_site.py $(TOOLS)/bin/zensical

docs: $(VENV)/.installed-dev ## Regenerate the reference pages and the role tables from the code
	for page in access_log cli decisions metrics plugin_api; do \
	  PYTHONPATH=tools $(BIN)/python -m reference.$$page || exit 1; \
	done
	$(BIN)/python -m lb.config.display.reference > docs/reference/config.md
	PYTHONPATH=tools $(BIN)/python -m reference.role_tables

compat-list: $(VENV)/.installed-dev ## Regenerate the list of interfaces that must stay compatible
	PYTHONPATH=tests $(BIN)/python -m compat.current
	PYTHONPATH=tests $(BIN)/python -m registry.recorded

lock: $(BIN)/uv ## Pin the latest dependency versions in requirements/
	$(LOCK) pyproject.toml --extra tables --group test --group lint --output-file $(REQUIREMENTS)/dev.txt
	$(LOCK) pyproject.toml --extra tables --group build --constraint $(REQUIREMENTS)/dev.txt --output-file $(REQUIREMENTS)/run.txt
	$(LOCK) --group bench --group site --group openapi --output-file $(REQUIREMENTS)/tools.txt
	$(LOCK) pyproject.toml --group release --constraint $(REQUIREMENTS)/dev.txt --output-file $(REQUIREMENTS)/release.txt
	$(LOCK) --group installer --output-file $(REQUIREMENTS)/uv.txt
	$(LOCK) --group audit --output-file $(REQUIREMENTS)/audit.txt

newest: ## Run `make test` with the latest dependency versions, in a separate environment
	rm -rf out/newest && mkdir -p out/newest
	$(MAKE) lock REQUIREMENTS=out/newest
	$(MAKE) test REQUIREMENTS=out/newest VENV=out/newest/venv

# The lowest typing-extensions requires an old anyio, whose unused pytest plugin does not load.
oldest: lock-oldest ## Run `make test` with the lowest allowed dependency versions, in a separate environment
	rm -rf $(OLDEST)/venv
	$(LOCK) pyproject.toml --all-extras --group test --group lint --constraint $(OLDEST)/run.txt --output-file $(OLDEST)/dev.txt
	cp $(REQUIREMENTS)/tools.txt $(OLDEST)
	PYTEST_ADDOPTS="-p no:anyio $$PYTEST_ADDOPTS" $(MAKE) test REQUIREMENTS=$(OLDEST) VENV=$(OLDEST)/venv

# dev.txt has the pins of the optional libraries that the release files include.
audit: $(AUDIT)/.installed lock-oldest ## Check the pinned and the lowest allowed dependency versions for known vulnerabilities
	failed=0; for file in $(REQUIREMENTS)/run.txt $(REQUIREMENTS)/dev.txt $(REQUIREMENTS)/release.txt $(OLDEST)/run.txt; do \
	  echo "Checking $$file" >&2; \
	  $(AUDIT)/bin/pip-audit --strict --disable-pip --progress-spinner off --requirement $$file || failed=1; \
	done; exit $$failed

lock-oldest: $(BIN)/uv
	@mkdir -p $(OLDEST)
	$(LOCK) pyproject.toml --all-extras --group build --resolution lowest-direct --output-file $(OLDEST)/run.txt

bench: compiled bench-packages ## Compare Accord with nginx, HAProxy and Caddy (about an hour)
	@mkdir -p $(dir $(RESULT))
	$(BIN)/python bench/edge.py --lb $(COMPILED)/venv/bin/lb $(EDGE_OPTIONS) >$(RESULT) && echo >>$(RESULT) && cat $(RESULT)
	$(BIN)/python bench/stress.py --lb $(COMPILED)/venv/bin/lb $(STRESS_OPTIONS) >out/part.md && { cat out/part.md; echo; } | tee -a $(RESULT)
	$(BIN)/python bench/many_certificates.py --lb $(COMPILED)/venv/bin/lb $(CERTIFICATES_OPTIONS) >>$(RESULT) && echo >>$(RESULT)
	$(BIN)/python bench/hosts.py --lb $(COMPILED)/venv/bin/lb $(HOSTS_OPTIONS) >out/part.md && { cat out/part.md; echo; } | tee -a $(RESULT)
	$(BIN)/python bench/tcp.py --lb $(COMPILED)/venv/bin/lb $(TCP_OPTIONS) >out/part.md && { cat out/part.md; echo; } | tee -a $(RESULT)
	if [ "$(ACCORD_HTTP3)" != 0 ] && command -v $(HTTP3_CADDY) >/dev/null; then \
	  $(BIN)/python bench/http3.py --lb $(COMPILED)/venv/bin/lb --caddy $(HTTP3_CADDY) $(HTTP3_OPTIONS) >out/part.md; \
	else echo "HTTP/3 was not measured, because it needs a build with HTTP/3, and Caddy 2.11 or newer." \
	  "To get Caddy, install micromamba or set HTTP3_CADDY to the program." >out/part.md; \
	fi && { cat out/part.md; echo; } | tee -a $(RESULT)
	for options in '--size 1k,64k,new,up,100m,half --chart $(RESULT:.md=.svg)' --vary \
	    --applications '--applications --log combined' '--applications --tls'; do \
	  $(BIN)/python bench/compare.py $$options --lb $(COMPILED)/venv/bin/lb --only nginx,haproxy,caddy,accord,accord-pure \
	    --rounds 3 --seconds 3 --out out/part.md $(OPTIONS) && { cat out/part.md; echo; } >>$(RESULT) || exit 1; \
	done

bench-cluster: $(VENV)/.installed bench-cluster-packages ## Compare a three-instance cluster with etcd (about 6 minutes)
	$(BIN)/python bench/cluster_vs_etcd.py --out out/cluster.md $(OPTIONS)

instructions: compiled instructions-packages ## Count the instructions per request in Accord, nginx and HAProxy (about 5 minutes)
	$(BIN)/python bench/worker_instructions.py --python $(COMPILED)/venv/bin/python $(OPTIONS)

instructions-python: $(VENV)/.installed instructions-packages ## Count the instructions per request in Accord's own uncompiled code
	$(BIN)/python bench/instructions.py $(OPTIONS)

load: $(VENV)/.installed $(TOOLS)/.installed ## Load-test the demo with locust; writes out/load.html
	LOCUST=$(TOOLS)/bin/locust $(LOAD_PYTHON) bench/load.py

# This checks that the load test works. Its latency limit allows for a slow, shared machine.
load-short: ## Run a 15-second version of the load test
	LOAD_SHAPE=soak LOAD_SECONDS=15 LOAD_USERS=28 LOAD_P99_MS_MAX=2000 $(MAKE) load

pictures: $(VENV)/.installed-dev ## Regenerate the dashboard screenshots in docs/pictures
	LB_PICTURES=$(CURDIR)/docs/pictures $(BIN)/pytest -q tests/admin/test_dashboard_views.py -k fits -m ''

recording: $(VENV)/.installed-dev test-packages ## Record the README's commands on a real cluster, as docs/pictures/recording.svg
	PYTHONPATH=tests unshare --user --map-root-user --net $(BIN)/python -m docs_site.recording $(or $(SVG),docs/pictures/recording.svg)

clean: ## Remove the virtual environment, caches and build output
	rm -rf $(VENV) out dist .mypy_cache .ruff_cache .pytest_cache .hypothesis $(BINDING) lb/net/quic.libs

# An editable install: edits take effect immediately, and only changed dependencies cause a reinstall.
$(VENV)/.installed: pyproject.toml $(REQUIREMENTS)/run.txt $(VENV)/pyvenv.cfg
	@echo "Installing Accord's dependencies (only once; about 30 seconds)" >&2
	@$(BIN)/pip install --quiet --requirement $(REQUIREMENTS)/run.txt
	@$(BIN)/pip install --quiet --no-deps --no-build-isolation --editable .
	@touch $@

$(VENV)/.installed-dev: $(VENV)/.installed $(REQUIREMENTS)/dev.txt
	@echo "Installing the test dependencies (only once)" >&2
	@$(BIN)/pip install --quiet --requirement $(REQUIREMENTS)/dev.txt
	@touch $@

# Tools have their own environment, so that their dependencies cannot affect Accord or its tests.
$(TOOLS)/.installed: $(REQUIREMENTS)/tools.txt $(VENV)/pyvenv.cfg
	@echo "Installing locust and the generators for the documentation site and the API client (once)" >&2
	@$(PYTHON) -m venv --clear $(TOOLS)
	@$(TOOLS)/bin/pip install --quiet --requirement $(REQUIREMENTS)/tools.txt
	@touch $@

$(AUDIT)/.installed: $(REQUIREMENTS)/audit.txt $(VENV)/pyvenv.cfg
	@$(PYTHON) -m venv --clear $(AUDIT)
	@$(AUDIT)/bin/pip install --quiet --require-hashes --requirement $<
	@touch $@

$(BIN)/uv: requirements/uv.txt | $(VENV)/pyvenv.cfg
	@$(BIN)/pip install --quiet --require-hashes --requirement $<
	@touch $@

# One lock file for all supported Python versions and architectures, with the hash of each file.
LOCK = $(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.11 --generate-hashes \
  --no-annotate --custom-compile-command "make lock"

# After the system's Python changes, a virtual environment cannot find its packages and is recreated.
BROKEN_VENV := $(shell [ ! -d $(VENV) ] || $(BIN)/python -c 'import pip' 2>/dev/null || echo recreate-venv)
.PHONY: recreate-venv

# Debian's python3 lacks ensurepip, which installs pip into a new environment.
$(VENV)/pyvenv.cfg: $(BROKEN_VENV)
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
	  || { echo "Accord needs Python 3.11 or newer. Select one with: make PYTHON=python3.11" >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || $(call apt_install,python3-venv)
	@rm -rf $(VENV)
	@$(PYTHON) -m venv $(VENV)

test-packages:
	@$(call have_programs,nginx haproxy h2load wrk curl chromium openssl slowhttptest strace tmux promtool etcd redis-server /usr/share/zookeeper/bin/zkServer.sh pebble /usr/sbin/named ip) || $(call apt_install,$(TEST_PACKAGES))
	@$(call have_programs,ssh-keygen git php /usr/sbin/rsyslogd) || $(call apt_install,openssh-client git php-cli rsyslog)

compiler-packages:
	@$(call have_programs,cc) && [ -e "$$($(BIN)/python -c 'import sysconfig; print(sysconfig.get_path("include"))')/Python.h" ] \
	  || $(call apt_install,gcc libc6-dev python3-dev)

soak-packages:
	@$(call have_programs,apache2 uwsgi node keepalived) || $(call apt_install,apache2-bin uwsgi-core uwsgi-plugin-python3 nodejs keepalived)
	@$(call have_programs,pg_ctlcluster mariadbd sshd ssh) || $(call apt_install,postgresql mariadb-server openssh-server openssh-client)
	@$(call have_programs,patroni rsync rabbitmqctl amqp-get) || $(call apt_install,patroni python3-etcd galera-4 rsync rabbitmq-server amqp-tools)
	@$(call have_programs,dockerd podman busybox dbus-daemon) || $(call apt_install,docker.io podman busybox-static dbus)
	@$(call have_programs,logrotate systemctl) || $(call apt_install,logrotate systemd)
	@# Debian does not package Traefik. Without Traefik or micromamba, its test is skipped.
	@$(call have_programs,traefik) || [ -x out/traefik/bin/traefik ] || ! command -v micromamba >/dev/null \
	  || micromamba create --yes --quiet --prefix out/traefik --channel conda-forge traefik
	@[ -x out/compose/bin/docker-compose ] || ! command -v micromamba >/dev/null \
	  || micromamba create --yes --quiet --prefix out/compose --channel conda-forge docker-compose
	@$(call have_programs,skopeo docker-registry) || $(call apt_install,skopeo docker-registry)
	@$(call have_programs,actionlint) || [ -x out/actionlint/bin/actionlint ] || ! command -v micromamba >/dev/null \
	  || micromamba create --yes --quiet --prefix out/actionlint --channel conda-forge actionlint
	@# The LLM client libraries are large and only tests use them, so they get their own environment.
	@[ -e out/models/ready ] || { $(PYTHON) -m venv out/models \
	  && out/models/bin/pip install --quiet openai anthropic ollama && touch out/models/ready; }

bench-cluster-packages:
	@$(call have_programs,etcd) || $(call apt_install,etcd-server)

instructions-packages:
	@$(call have_programs,valgrind nginx haproxy h2load openssl) || $(call apt_install,valgrind nginx-light haproxy nghttp2-client openssl)

release-packages:
	@$(call have_programs,mmdebstrap) || $(call apt_install,mmdebstrap)
	@# ARM64 files are cross-compiled on x86-64, and tested under emulation.
	@[ "$$(uname -m)" != x86_64 ] || $(call have_programs,aarch64-linux-gnu-gcc qemu-aarch64-static) \
	  || $(call apt_install,gcc-aarch64-linux-gnu libc6-dev-arm64-cross libstdc++6-arm64-cross qemu-user-static)

bench-packages:
	@$(call have_programs,nginx haproxy caddy wrk ip h2load pebble) || $(call apt_install,$(BENCH_PACKAGES))
	@[ $(HTTP3_CADDY) != $(CONDA_CADDY) ] || [ -x $(CONDA_CADDY) ] || ! command -v micromamba >/dev/null \
	  || micromamba create --yes --quiet --prefix $(CURDIR)/out/caddy --channel conda-forge caddy=2.11

# Servers are installed in /usr/sbin, which is not in everyone's PATH.
have_programs = (PATH="$$PATH:/usr/sbin"; for name in $(1); do command -v $$name >/dev/null || exit 1; done)

# apt waits only for dpkg's locks, so retry if another program has locked the package lists or the downloads.
when_unlocked = ( deadline=$$(($$(date +%s) + $(APT_LOCK_TIMEOUT))); \
  until errors=$$(LC_ALL=C $(1) 2>&1 >/dev/null); do \
    case "$$errors" in *"Could not get lock"*) [ $$(date +%s) -lt $$deadline ];; *) false;; esac \
      || { echo "$$errors" >&2; exit 1; }; \
    sleep 1; \
  done )

# As root on Debian, install the packages without starting their services. Otherwise print the command and stop.
apt_install = { \
  if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
    echo "Installing $(1) (this waits if another program is installing packages)" >&2; \
    export DEBIAN_FRONTEND=noninteractive; policy=$(APT_POLICY); \
    [ -e $$policy ] || { trap "rm -f $$policy" EXIT; \
      printf '\#!/bin/sh\nexit 101\n' >$$policy; chmod 755 $$policy; }; \
    $(APT) $(1) >/dev/null 2>&1 \
      || { $(call when_unlocked,apt-get update -qq) && $(call when_unlocked,$(APT) -qq $(1)); }; \
  else \
    echo "Some system packages are missing, and make installs them only as root on Debian or Ubuntu." >&2; \
    echo "Install them with this command, or its equivalent on your system, and then run make again:" >&2; \
    echo "  sudo apt-get update && sudo apt-get install $(1)" >&2; exit 1; \
  fi; }
