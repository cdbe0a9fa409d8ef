#!/usr/bin/env bash
#
# Makes Debian packages of this tree, into build/deb, and lets lintian look at them.
set -euo pipefail
cd "$(dirname "$0")/../.."

# Those of a make that called this are about another build.
unset MAKEFLAGS MFLAGS MAKELEVEL
version=$(sed -n 's/^__version__ = "\(.*\)"$/\1/p' client/python/emad/__init__.py)
tree=build/deb/emad-$version
rm -rf build/deb
mkdir -p "$tree"
cp -a Makefile LICENSE README.md .github proto daemon client systemd tests "$tree"
mv "$tree/systemd/debian" "$tree/debian"
cat >"$tree/debian/changelog" <<-END
	emad ($version) unstable; urgency=medium

	  * Version $version, built from its source tree. The package emad lists the
	    changes in /usr/share/doc/emad/client/docs/changelog.md.

	 -- emad maintainers <maintainers@emad.example>  $(date -R)
END
# Debian 12's Python is too old for python3-emad, so it gets only the other packages.
/usr/bin/python3 -c 'import sys; sys.exit(sys.version_info < (3, 12))' || export DEB_BUILD_PROFILES=nopython
(cd "$tree" && DEB_BUILD_OPTIONS=noautodbgsym dpkg-buildpackage --build=binary --no-sign) >build/deb/log 2>&1 || { tail -n 40 build/deb/log >&2; exit 1; }
rm -rf "$tree"
lintian --allow-root --fail-on error build/deb/*.changes
ls build/deb/*.deb
