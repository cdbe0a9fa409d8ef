#!/usr/bin/env bash
#
# Types the first commands under a heading of README.md on a fresh Debian, as they stand there.
#
#   readme.sh [-u] RELEASE HEADING[,NEXT] [PACKAGE...]     for example: readme.sh trixie Install,Use python3-venv
#
#   NEXT        a section of which every block is then typed in the same shell, each Python block as a program of its own
#   PACKAGE...  are there already, as are git and make
#   -u          types the first command alone, as a normal user. If it names missing packages, root installs them, once.
set -euo pipefail
cd "$(dirname "$0")/../.."

as_user=()
if [ "$1" = -u ]; then
	as_user=(-u)
	shift
fi
release=$1
IFS=, read -r heading next <<<"$2"
there="git make ${*:3}"
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
trap 'exit 1' HUP INT TERM

# Folders that pip takes packages from; an index names files beside it.
BARE_BIND=$(python3 -m pip config list 2>/dev/null | sed -n '/find-links=\|index-url=/p' | tr " '" '\n' |
	sed -n 's|^file://||; s|/simple/*$||; /^\//p' | while read -r folder; do [ ! -d "$folder" ] || echo "$folder"; done)
export BARE_BIND

typed=$(awk -v heading="$heading" '
	/^```/ { if (ours && inside) exit; inside = !inside; ours = found && /^```sh$/; next }
	!inside && /^#+ / { found = substr($0, index($0, " ") + 1) == heading }
	inside && ours' README.md)
[ ${#as_user[@]} -eq 0 ] || typed=${typed%%$'\n'*}
[ -n "$typed" ] || { echo "README.md has no commands under '$heading'" >&2; exit 1; }

if [ -n "$next" ]; then
	# A block that waits for ever fails the stage: timeout ends it.
	more=$(awk -v heading="$next" '
		/^```/ { inside = !inside }
		!inside && /^#+ / { found = substr($0, index($0, " ") + 1) == heading }
		!found { next }
		/^```python$/ { print "timeout 600 python - <<\\END"; ours = 1; next }
		/^```sh$/ { print "timeout 600 sh -ex <<\\END"; ours = 1; next }
		/^```/ && ours { print "END"; ours = 0 }
		ours' README.md)
	[ -n "$more" ] || { echo "README.md has no commands under '$next'" >&2; exit 1; }
	# The commands take Debian's Python, for which the PyTorch of the other tests has no build.
	typed="echo torch==2.13.0 >/tmp/constraints; export PIP_CONSTRAINT=/tmp/constraints; $typed"$'\n'$more
fi

type_them() {
	tests/bare/bare.sh "${as_user[@]}" -i "$there" -d "$work/root" "$release" . "set -ex; URL=\$PWD; $typed" 2>&1 | tee "$work/log"
}

status=0
type_them || status=$?
packages=$(sed -n "s/.*apt-get install -y \([^']*\).*/\1/p" "$work/log" | head -n 1)
if [ $status -ne 0 ] && [ ${#as_user[@]} -gt 0 ] && [ -n "$packages" ]; then
	tests/bare/bare.sh -d "$work/root" "$release" . "apt-get install -y -qq --no-install-recommends $packages" >"$work/log" 2>&1 ||
		{ cat "$work/log" >&2; exit 1; }
	status=0
	type_them || status=$?
fi
exit $status
