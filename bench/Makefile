# The benchmarks, which README.md in this directory describes.
# To list the targets, run `make -f bench/Makefile` in the root of the checkout.

ifeq ($(wildcard bench/Makefile),)
$(error Run this in the root of the checkout: make -f bench/Makefile TARGET)
endif
include Makefile

# Output of `compare`.
RESULT ?= out/bench.md
# Output of `figures`.
FIGURES ?= out/figures.md
# `compare` passes OPTIONS to bench/proxying/compare.py, and these to its other scripts.
EDGE_OPTIONS :=
STRESS_OPTIONS :=
SITES_OPTIONS :=
VISITORS_OPTIONS :=
CERTIFICATES_OPTIONS :=
HOSTS_OPTIONS :=
TCP_OPTIONS :=
HTTP3_OPTIONS :=
# The HTTP/3 benchmark needs a newer Caddy than Debian 12's. micromamba installs it here.
HTTP3_CADDY ?= out/caddy/bin/caddy
# The `lb` program of another build, such as the last release, with which `compare` and `footprint` compare this one.
BASE ?=
BUILDS = --lb $(COMPILED)/venv/bin/lb $(if $(BASE),--also base=$(BASE))

.PHONY: address-lists attacks balancing compare cluster cluster-size failover features figures footprint growth instructions instructions-python large-machines outages overload pauses php reloads servers worst-request zones

compare: compiled bench-packages ## Compare Accord with nginx, HAProxy and Caddy (about an hour)
	@mkdir -p $(dir $(RESULT))
	$(BIN)/python bench/proxying/edge.py $(BUILDS) $(EDGE_OPTIONS) >$(RESULT) && echo >>$(RESULT) && cat $(RESULT)
	$(BIN)/python bench/proxying/visitors.py $(BUILDS) $(VISITORS_OPTIONS) >out/part.md && { cat out/part.md; echo; } | tee -a $(RESULT)
	$(BIN)/python bench/proxying/stress.py $(BUILDS) $(STRESS_OPTIONS) >out/part.md && { cat out/part.md; echo; } | tee -a $(RESULT)
	$(BIN)/python bench/proxying/sites.py $(BUILDS) $(SITES_OPTIONS) >out/part.md && { cat out/part.md; echo; } | tee -a $(RESULT)
	$(BIN)/python bench/control_plane/many_certificates.py $(BUILDS) $(CERTIFICATES_OPTIONS) >>$(RESULT) && echo >>$(RESULT)
	$(BIN)/python bench/control_plane/hosts.py $(BUILDS) $(HOSTS_OPTIONS) >out/part.md && { cat out/part.md; echo; } | tee -a $(RESULT)
	$(BIN)/python bench/proxying/tcp.py $(BUILDS) $(TCP_OPTIONS) >out/part.md && { cat out/part.md; echo; } | tee -a $(RESULT)
	if [ "$(ACCORD_HTTP3)" != 0 ] && command -v $(HTTP3_CADDY) >/dev/null; then \
	  $(BIN)/python bench/proxying/http3.py $(BUILDS) --caddy $(HTTP3_CADDY) $(HTTP3_OPTIONS) >out/part.md; \
	else echo "HTTP/3 was not measured, because it needs a build with HTTP/3, and Caddy 2.11 or newer." \
	  "To get Caddy, install micromamba or set HTTP3_CADDY to the program." >out/part.md; \
	fi && { cat out/part.md; echo; } | tee -a $(RESULT)
	for options in '--size 1k,64k,new,up,100m,half --chart $(RESULT:.md=.svg)' --vary \
	    --applications '--applications --log combined' '--applications --tls'; do \
	  $(BIN)/python bench/proxying/compare.py $$options $(BUILDS) --only nginx,haproxy,caddy,accord,accord-pure \
	    --rounds 3 --seconds 3 --out out/part.md $(OPTIONS) && { cat out/part.md; echo; } >>$(RESULT) || exit 1; \
	done

# Appends a script's command and its table to FIGURES.
define figure
	printf '## %s\n\n```sh\n.venv/bin/python %s\n```\n\n' '$(notdir $(1))' '$(strip $(1) $(2))' >>$(FIGURES)
	$(BIN)/python $(1) $(2) >out/part.md && { grep -v '^round ' out/part.md; echo; } | tee -a $(FIGURES)
endef
EDGE_FIGURES := h2-1k,h1-1k,post-h2,plugins-1k,plugins-32k,filter-100k,redirects-100k,site-logs
VISITORS_FIGURES := browsers,production-cdn,auth-upstream,static-new,drupal-new
SITES_FIGURES := files-thumbs,files-first,files-24m,bundle-static-zstd
PEERS_AND_ACCORD := nginx,haproxy,accord

figures: compiled bench-packages ## Measure the headline figures into one file; some rows need BASE (about 12 minutes)
	@mkdir -p out $(dir $(FIGURES)) && : >$(FIGURES)
	$(call figure,bench/proxying/compare.py,$(BUILDS) --only $(PEERS_AND_ACCORD) --size 1k --rounds 7 --seconds 2)
	$(call figure,bench/proxying/edge.py,$(BUILDS) --rows $(EDGE_FIGURES) --rounds 9)
	$(call figure,bench/proxying/visitors.py,$(BUILDS) --rows $(VISITORS_FIGURES) --rounds 9)
	$(call figure,bench/proxying/sites.py,$(BUILDS) --rows $(SITES_FIGURES) --rounds 7)
	$(call figure,bench/proxying/features.py,$(BUILDS) --rounds 9)
	$(call figure,bench/control_plane/growth.py,$(BUILDS) --rounds 3)
	$(call figure,bench/control_plane/footprint.py,--lb $(COMPILED)/venv/bin/lb --rows idle --rounds 1)

address-lists: compiled bench-packages ## Compare a deny_file of 500,000 networks with nginx's geo (about 3 minutes)
	$(BIN)/python bench/control_plane/address_lists.py --lb $(COMPILED)/venv/bin/lb $(if $(BASE),--base $(BASE)) $(OPTIONS)

attacks: compiled test-packages ## Measure a client's latency during slow attacks and HTTP/2 floods (about a minute)
	$(BIN)/python bench/guards/attacks.py $(BUILDS) $(OPTIONS)

balancing: compiled balancing-packages ## Compare how well Accord, nginx and HAProxy balance (about 10 minutes)
	$(BIN)/python bench/balancing/quality.py --lb $(COMPILED)/venv/bin/lb $(OPTIONS)

overload: compiled balancing-packages ## Compare Accord with HAProxy in front of overloaded and healthy backends (about 3 minutes)
	$(BIN)/python bench/balancing/overload.py $(BUILDS) $(OPTIONS)

outages: compiled balancing-packages ## Compare the requests that Accord, nginx and HAProxy lose when a pool fails beside a standby (about 3 minutes)
	$(BIN)/python bench/balancing/outages.py --lb $(COMPILED)/venv/bin/lb --peers $(OPTIONS)

zones: compiled instructions-packages ## Measure the requests that cross zones, and the cost of zones (about 6 minutes)
	$(BIN)/python bench/balancing/zones.py --lb $(COMPILED)/venv/bin/lb $(OPTIONS)
	PYTHONSAFEPATH=1 $(COMPILED)/venv/bin/python bench/instructions.py --only nine zones

cluster: $(VENV)/.installed etcd-packages ## Compare a three-instance cluster with etcd (about 6 minutes)
	$(BIN)/python bench/clustering/cluster_vs_etcd.py --out out/cluster.md $(OPTIONS)

cluster-size: $(VENV)/.installed ## Compare the cost of a member in clusters of 3 and 20 (about 5 minutes)
	$(BIN)/python bench/clustering/cluster_size.py $(OPTIONS)

failover: $(VENV)/.installed-dev test-packages ## Measure how quickly keepalived moves a virtual address (needs root; about 4 minutes)
	$(BIN)/python bench/clustering/virtual_address.py $(OPTIONS)

features: compiled bench-packages ## Compare fixed responses, plugins and the cache with nginx and HAProxy (about a minute)
	$(BIN)/python bench/proxying/features.py $(BUILDS) $(OPTIONS)

growth: compiled bench-packages ## Measure the cost of many backends, sites, routes and workers, compared with BASE (about 8 minutes)
	$(BIN)/python bench/control_plane/growth.py $(BUILDS) $(OPTIONS)

large-machines: compiled bench-packages ## Measure many workers, 10,000 health checks and tracing (about 10 minutes)
	$(BIN)/python bench/proxying/large_machines.py $(BUILDS) $(OPTIONS)

pauses: compiled bench-packages ## Measure a worker's longest pauses, compared with nginx and BASE (about 2 minutes)
	$(BIN)/python bench/proxying/pauses.py $(BUILDS) $(OPTIONS)

php: compiled php-packages ## Compare Accord with nginx in front of PHP-FPM (needs root; about 2 minutes)
	$(BIN)/python bench/proxying/php.py --lb $(COMPILED)/venv/bin/lb $(OPTIONS)

worst-request: compiled ## Search for the request that takes the most CPU time, and send a flood of it (about a minute)
	$(BIN)/python bench/guards/worst_request.py --lb $(COMPILED)/venv/bin/lb $(OPTIONS)

footprint: compiled bench-packages ## Measure commands, a start, reloads and idle memory, compared with BASE (about 3 minutes)
	$(BIN)/python bench/control_plane/footprint.py --lb $(COMPILED)/venv/bin/lb $(if $(BASE),--base $(BASE)) $(OPTIONS)

instructions: compiled instructions-packages ## Count the instructions per request in Accord, nginx and HAProxy (about 5 minutes)
	$(BIN)/python bench/counting/worker_instructions.py --python $(COMPILED)/venv/bin/python $(OPTIONS)
	$(BIN)/python bench/counting/edge_instructions.py --python $(COMPILED)/venv/bin/python

instructions-python: $(VENV)/.installed instructions-packages ## Count the instructions per request in Accord's own uncompiled code
	$(BIN)/python bench/instructions.py $(OPTIONS)

reloads: $(VENV)/.installed-dev test-packages ## Measure the effect of reloads on traffic
	$(BIN)/python bench/control_plane/reload_latency.py $(OPTIONS)

servers: $(VENV)/.installed-dev servers-packages ## Count the requests that Accord and nginx lose when backends close idle connections
	$(BIN)/python bench/proxying/app_servers.py $(OPTIONS)
