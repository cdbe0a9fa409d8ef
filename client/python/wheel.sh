#!/usr/bin/env bash
#
# Makes what `pip install` takes, into build/wheel: an sdist, and a wheel that runs on other machines, because the libraries
# that it needs are put into it. It takes a compiler and these libraries from conda-forge, so that it needs neither root nor
# anything but Python, and 2 GB. PYTHON: the interpreter that does it. libsystemd stays out: the daemon loads the host's
# own when systemd starts it.
#
#   wheel.sh aarch64    makes another wheel, of what `make check-aarch64` has built with Debian's libraries. It needs glibc 2.34,
#                       as Debian's libraries do. A Debian with an older glibc gets no security updates any more.
set -euo pipefail
cd "$(dirname "$0")/../.."

machine=${1:-$(uname -m)}
folder=$PWD/build/wheel
tools=$folder/tools
toolchain=$folder/toolchain
export PIP_DISABLE_PIP_VERSION_CHECK=1
requirements=(build==1.6.1 setuptools==84.2.1 auditwheel==6.8.2 patchelf==0.19.3.0 wheel==0.48.0 py-rattler==0.30.2)

step() {
	doing=$*
	printf 'wheel: %s\n' "$doing" >&4
}

end() {
	local status=$?
	[ $status -ne 0 ] || return 0
	cat "$folder/log" >&4
	printf 'wheel: this came while %s. When it is mended, run: make wheel\n' "$doing" >&4
}

get_tools() {
	[ "$(cat "$tools/complete" 2>/dev/null)" != "${requirements[*]}" ] || return 0
	step "installing ${requirements[*]} from PyPI"
	rm -rf "$tools"
	"${PYTHON:-python3}" -m venv "$tools"
	"$tools/bin/pip" -q install "${requirements[@]}"
	echo "${requirements[*]}" >"$tools/complete"
}

# The flags of a make that called this one are not meant for other compilers.
compile() {
	step "getting a compiler and libraries from conda-forge (250 MB)"
	"$tools/bin/python" client/python/toolchain.py "$toolchain"
	step "compiling, a minute or two"
	env -u MAKEFLAGS -u MAKELEVEL -u MFLAGS PATH="$toolchain/bin:$PATH" \
		make -s -j"$(nproc)" B="$1" CC=cc SYSTEMD=dlopen LDFLAGS="-Wl,-rpath,$toolchain/libraries/lib" all
}

# For `emactl top`: conda-forge's ncurses names these files otherwise than other systems do, and finds no others.
add_terminals() {
	mkdir "$1"
	(cd "$toolchain/share/terminfo" && cp -L --parents ./*/{alacritty,foot,ghostty,konsole,linux,putty,putty-256color,rxvt,rxvt-256color} \
		./*/{screen,screen-256color,st-256color,tmux,tmux-256color,vt100,vt220,wezterm,xterm,xterm-256color} "$1")
}

# make_wheel BUILT STRIP LIBRARIES SOURCE...   SOURCE: see libraries.py
make_wheel() {
	local open=$folder/$machine/open
	step "putting the libraries into the wheel"
	rm -rf "${folder:?}/$machine" "$folder"/emad-*"$machine"*
	EMAD_BUILT=$1 STRIP=$2 "$tools/bin/pyproject-build" --no-isolation --wheel --outdir "$folder/$machine" \
		-C--build-option=--plat-name="linux_$machine" client/python
	PATH=$tools/bin:$PATH "$tools/bin/auditwheel" repair -w "$folder/$machine/repaired" --ldpaths "$3" "$folder/$machine"/*.whl
	"$tools/bin/wheel" unpack -d "$open" "$folder/$machine/repaired"/*.whl
	"$tools/bin/python" client/python/libraries.py "$open"/* "$folder/emad-libraries-$machine.txt" "${@:4}"
	cp LICENSE "$open"/*/*.dist-info/licenses
	[ "$4" != conda-forge ] || add_terminals "$(echo "$open"/*/emad)/terminfo"
	"$tools/bin/wheel" pack -d "$folder" "$open"/*
}

mkdir -p "$folder"
echo "making a wheel for $machine, which takes some minutes; the log is $folder/log" >&2
exec 3>&1 4>&2 >"$folder/log" 2>&1
doing=beginning
trap end EXIT
get_tools
if [ "$machine" = "$(uname -m)" ]; then
	compile "$folder/built"
	make_wheel "$folder/built" "$toolchain/bin/strip" "$toolchain/libraries/lib" conda-forge "$toolchain/libraries"
	rm -f "$folder"/emad-*.tar.gz # of an earlier version
	"$tools/bin/pyproject-build" --no-isolation --sdist --outdir "$folder" client/python
else
	root=$PWD/build/$machine/sysroot
	make_wheel "$PWD/build/$machine" "$machine-linux-gnu-strip" "$root/usr/lib/$machine-linux-gnu:$root/lib/$machine-linux-gnu" debian
fi
ls "$folder"/emad-* >&3
