#!/usr/bin/env bash
#
# Runs a command on a fresh Debian, as root: `tests/tree.sh trixie COMMAND`.
#
# It finds this source tree in /emad, with what was made in build/wheel and build/deb. The tree of the release is made once, with
# Debian's PyTorch, and stays in build/distributions. What the command does there goes with it.
set -euo pipefail
cd "$(dirname "$0")/.."
trees=$PWD/build/distributions

# Runs the command over the release's tree, with the kernel's file systems; in namespaces of its own, so that nothing is left.
enter() {
	local layer=$trees/$1.layer root=$trees/$1.layer/root
	mkdir -p "$layer"/{upper/emad/build,work,root}
	cp -a Makefile LICENSE README.md .python-version .ci .github proto daemon client systemd tests "$layer/upper/emad"
	find build -maxdepth 2 \( -path "build/wheel/*$(uname -m).whl" -o -path 'build/deb/*.deb' \) -exec cp -t "$layer/upper/emad/build" {} +
	mount -t overlay overlay -o "lowerdir=$trees/$1,upperdir=$layer/upper,workdir=$layer/work" "$root"
	mount -t proc proc "$root/proc"
	mount --rbind /sys "$root/sys"
	mount --rbind /dev "$root/dev"
	mount -t tmpfs -o mode=1777 tmpfs "$root/dev/shm"
	cp /etc/resolv.conf "$root/etc/resolv.conf"
	env -i PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 \
		DEBIAN_FRONTEND=noninteractive chroot "$root" bash -euc "cd /emad; $2"
}

make_tree() {
	echo "making a tree of Debian $1"
	rm -rf "${trees:?}/$1"
	mkdir -p "$trees"
	mmdebstrap --quiet --variant=minbase --include=python3-torch,python3-pip --dpkgopt=force-unsafe-io "$1" "$trees/$1" \
		"${MIRROR:-http://deb.debian.org/debian}" >"$trees/$1.log" 2>&1 || { tail -n 20 "$trees/$1.log"; exit 1; }
	touch "$trees/$1.complete"
}

if [ "$1" = enter ]; then
	enter "$2" "$3"
	exit
fi
[ -e "$trees/$1.complete" ] || make_tree "$1"
rm -rf "$trees/$1.layer"
status=0
unshare --mount --pid --fork --kill-child -- tests/tree.sh enter "$@" || status=$?
rm -rf "$trees/$1.layer"
exit $status
