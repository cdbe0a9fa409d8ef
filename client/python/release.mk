# What other machines install: included by the Makefile.

wheel: ## First steps: makes a wheel of everything for `pip install` on other machines, and an sdist, into build/wheel
	@tests/setup.sh wheel && client/python/wheel.sh
wheel-aarch64: wheel check-aarch64 ## Build and package: makes the wheel for aarch64 too, which needs glibc 2.34
	@client/python/wheel.sh aarch64
release: wheel-aarch64 deb ## Build and package: makes all files of a release, with checksums and a list of the libraries in wheels, into build/dist
	@rm -rf build/dist && mkdir -p build/dist
	@cp build/wheel/emad-* build/deb/*.deb build/dist
	@cd build/dist && sha256sum * >SHA256SUMS && cat SHA256SUMS
