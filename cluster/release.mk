# The steps of .github/workflows/release.yml (docs/release.md). REGISTRY is a prefix such as ghcr.io/OWNER.
.PHONY: release chart save-image push-image push-index push-chart sign registry-is-set
VERSION = $(shell sed -n 's/^__version__ = "\(.*\)"/\1/p' rusd/__init__.py)
ARCH = $(shell docker version --format '{{.Server.Arch}}')
ARCHES ?= amd64 arm64
RELEASED = $(REGISTRY)/rusd
DIGEST_OF = docker buildx imagetools inspect --format '{{json .Manifest.Digest}}'

# VERSION: such as 1.2.3. REPOSITORY: its URL on GitHub.
release: $(TESTABLE)  ## write a release's version and URLs into the checkout
	$(BIN)/python -m cluster.release '$(VERSION)' '$(REPOSITORY)'

# REGISTRY: where its default image is.
chart:  ## package the Helm chart into dist/
	rm -rf dist/chart && mkdir -p dist && cp -r cluster/helm/rusd dist/chart
	sed '/^image:/,/^$$/s|^  registry: ""|  registry: "$(REGISTRY)"|' cluster/helm/rusd/values.yaml > dist/chart/values.yaml
	grep -q '^  registry: "$(REGISTRY)"' dist/chart/values.yaml
	helm package dist/chart --version $(VERSION) --app-version $(VERSION) --destination dist
	rm -rf dist/chart

registry-is-set:
	@test -n '$(REGISTRY)' || { echo 'Set REGISTRY, for example REGISTRY=ghcr.io/OWNER'; exit 1; }
	@mkdir -p dist

# Builds and checks the image for this machine's architecture, and writes it into dist/.
save-image: image
	docker run --rm $(IMAGE) etcd --version | grep -x 'Compiled: yes'
	docker tag $(IMAGE) rusd:$(VERSION)-$(ARCH)
	mkdir -p dist && docker save --output dist/image-$(ARCH).tar rusd:$(VERSION)-$(ARCH)

# Pushes the image that `save-image` has written for ARCH, and attaches a signed SBOM.
push-image: IMAGE = $(RELEASED):$(VERSION)-$(ARCH)
# The SBOM lists packages without their files, because it is uploaded to the transparency log.
push-image: export SYFT_FILE_METADATA_SELECTION = none
push-image: export SYFT_RELATIONSHIPS_PACKAGE_FILE_OWNERSHIP = false
push-image: registry-is-set
	docker load --input dist/image-$(ARCH).tar
	docker tag rusd:$(VERSION)-$(ARCH) $(IMAGE)
	docker push $(IMAGE)
	$(DIGEST_OF) $(IMAGE) | xargs > dist/image-$(ARCH).digest
	syft scan registry:$(RELEASED)@$$(cat dist/image-$(ARCH).digest) --platform linux/$(ARCH) \
		--output spdx-json=dist/image-$(ARCH).spdx.json
	cosign attest --yes $(COSIGN_ARGS) --type spdxjson --predicate dist/image-$(ARCH).spdx.json \
		$(RELEASED)@$$(cat dist/image-$(ARCH).digest)

# Joins the images that `push-image` has pushed, by the digests that it wrote.
push-index: registry-is-set
	docker buildx imagetools create --tag $(RELEASED):$(VERSION) --tag $(RELEASED):latest \
		$(foreach arch,$(ARCHES),$(RELEASED)@$$(cat dist/image-$(arch).digest))
	$(DIGEST_OF) $(RELEASED):$(VERSION) | xargs > dist/image.digest

push-chart: registry-is-set chart
	helm push $(HELM_ARGS) dist/rusd-$(VERSION).tgz oci://$(REGISTRY)/charts
	$(DIGEST_OF) $(REGISTRY)/charts/rusd:$(VERSION) | xargs > dist/chart.digest

sign: registry-is-set
	cosign sign --yes $(COSIGN_ARGS) --recursive $(RELEASED)@$$(cat dist/image.digest)
	cosign sign --yes $(COSIGN_ARGS) $(REGISTRY)/charts/rusd@$$(cat dist/chart.digest)
