# Packages and releases, which README.md in this directory describes.
# To list the targets, run `make -f packaging/Makefile` in the root of the checkout.

ifeq ($(wildcard packaging/Makefile),)
$(error Run this in the root of the checkout: make -f packaging/Makefile TARGET)
endif
include Makefile

.PHONY: deb test-wheel qualify record tag release bundle sign apt-repository publish-image publish publish-site site-with-apt

deb: $(VENV)/$(if $(WHEEL),.installed,.installed-dev) $(BIN)/uv deb-packages ## Build a package for this Debian release into out/ (needs micromamba; option: WHEEL=FILE)
	@packaging/debian/build.sh $(VENV) $(or $(DEB),out)

test-wheel: compiled ## Run the core integration tests on the compiled build (option: WHEEL=FILE)
	$(call run_tests,$(PYTEST_COMPILED) --suite core,$(QUICK_PARALLEL))

qualify: $(VENV)/.installed-dev ## Run the long tests that have not passed on this code (needs root; option: STEPS="load soak:cluster")
	$(BIN)/python packaging/qualify.py $(STEPS)

record: $(VENV)/.installed-dev ## Record the data of each release that has no archive, for the upgrade tests
	PYTHONPATH=tests $(BIN)/python -m versions.record

tag: $(VENV)/.installed ## Check the release prerequisites and tag this commit
	$(BIN)/python packaging/tag.py

release: $(VENV)/.installed-dev $(BIN)/uv compiler-packages release-packages ## Build and test all release files in out/release/ (options: RESUME=1, PART=3.14-x86_64)
	$(BIN)/python packaging/release.py $(if $(filter-out 0,$(RESUME)),--resume) $(if $(PART),--part $(PART))

# `make -f tools/Makefile day` tests this bundle.
bundle: $(VENV)/.installed-dev $(BIN)/uv compiler-packages release-packages
	$(BIN)/python packaging/release.py --bundle

sign: $(PYTHON_INSTALLED) ## Sign the checksums in out/release/ (RELEASE_KEY=FILE)
	$(PYTHON) packaging/publish.py sign

apt-repository: $(PYTHON_INSTALLED) apt-packages ## Add a signed apt repository of the packages to out/release/ (APT_KEY=FILE)
	$(PYTHON) packaging/publish.py apt

publish-image: $(PYTHON_INSTALLED) skopeo-packages ## Push the images in out/release/ as one multi-architecture image (IMAGE=REGISTRY/NAME)
	$(PYTHON) packaging/publish.py image

publish: $(PYTHON_INSTALLED) gh-packages ## Create a GitHub release with the files in out/release/
	$(PYTHON) packaging/publish.py files

publish-site: gh-packages ## Start the workflow that publishes the documentation site and the apt repository
	gh workflow run docs.yml

site-with-apt: $(PYTHON_INSTALLED) site gh-packages ## Build the documentation site, with the latest release's apt repository in out/site/apt/
	$(PYTHON) packaging/apt_repository.py out/site
