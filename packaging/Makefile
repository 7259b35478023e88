# Packages and releases, which README.md in this directory describes.
# To list the targets, run `make -f packaging/Makefile` in the root of the checkout.

ifeq ($(wildcard packaging/Makefile),)
$(error Run this in the root of the checkout: make -f packaging/Makefile TARGET)
endif
include Makefile

.PHONY: deb test-wheel tag release sign publish-image publish

deb: $(VENV)/$(if $(WHEEL),.installed,.installed-dev) $(BIN)/uv deb-packages ## Build a package for this Debian release into out/ (option: WHEEL=FILE)
	@packaging/debian/build.sh $(VENV) $(or $(DEB),out)

test-wheel: compiled ## Run the core integration tests on the compiled build (option: WHEEL=FILE)
	$(call run_tests,$(PYTEST_COMPILED) --suite core,$(QUICK_PARALLEL))

tag: $(VENV)/.installed ## Check the release prerequisites and tag this commit
	$(BIN)/python packaging/tag.py

release: $(VENV)/.installed-dev $(BIN)/uv compiler-packages release-packages ## Build and test all release files in out/release/
	$(BIN)/python packaging/release.py

sign: ## Sign the checksums in out/release/ (RELEASE_KEY=FILE)
	$(PYTHON) packaging/publish.py sign

publish-image: skopeo-packages ## Push the images in out/release/ as one multi-architecture image (IMAGE=REGISTRY/NAME)
	$(PYTHON) packaging/publish.py image

publish: gh-packages ## Create a GitHub release with the files in out/release/
	$(PYTHON) packaging/publish.py files
