#!/bin/sh
# Runs a command as on a fresh machine: in a bare Debian that is made for it and removed afterwards, in a new clone of a
# checkout (committed files only, no build results). Its exit status is the command's.
#
#   bare.sh [OPTION...] RELEASE CHECKOUT COMMAND     for example: bare.sh -u bookworm . 'make demo'
#
#   RELEASE    bookworm, trixie, ...
#   COMMAND    is for sh, in the clone (~/emad)
#   -u         as a normal user without sudo, instead of as root
#   -i WORDS   installs these Debian packages first
#   -s SIZE    size of /dev/shm: 64m as in a Docker container, 0 for none; otherwise half of the memory
#   -d FOLDER  leaves the system in FOLDER; if there is one, uses it as it is, and neither clones nor installs
#
#   BARE_CACHE=FOLDER   keeps the bare system's archive there: the next run begins half a minute earlier
#   EMAD_TEST_WITHOUT   is set inside, too, and so is EMAD_TEST_BASE_SEED: see tests/tests.mk
#   BARE_BIND=FOLDERS   are seen inside at the same place, read-only, one a line: for example local packages that pip uses
#
# Needs root, mmdebstrap and git. Nothing is installed but what Debian calls essential, apt and ca-certificates. Inside
# are an own /proc and /dev/shm; what the command leaves running is ended with it. The network is this machine's, as are
# the settings with which apt and pip reach their packages (proxy, certificates, pip's configuration).
set -eu
export LC_ALL=C.UTF-8
usage() { sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0" >&2; exit 2; }
user=root packages='' shm=50% system=''
while getopts ui:s:d: option; do
	case $option in
		u) user=new ;;
		i) packages=$OPTARG ;;
		s) shm=$OPTARG ;;
		d) system=$OPTARG ;;
		*) usage ;;
	esac
done
shift $((OPTIND - 1))
[ $# = 3 ] || usage
release=$1 checkout=$2 command=$3

exec 3<&0
work=$(mktemp -d) child=''
finish() {
	[ -z "$child" ] || kill -KILL "$child" 2>/dev/null || :
	rm -rf --one-file-system "$work" 2>/dev/null || { sleep 1; rm -rf --one-file-system "$work"; }
}
trap finish EXIT
trap 'exit 1' HUP INT TERM
root=${system:-$work/root}

# What makes apt, pip and git work here makes them work inside.
settings=$(env | grep -E '^(PIP_[A-Z_]*|[A-Za-z]*_(proxy|PROXY)|SSL_CERT_FILE|(REQUESTS|CURL)_CA_BUNDLE|GIT_SSL_CAINFO|EMAD_TEST_(WITHOUT|BASE_SEED))=' || :)

# The mounts and processes are in namespaces of their own, so that they end with the command. It runs in the background,
# because a shell answers signals only while it waits.
inside() { # USER COMMAND
	home=$(sed -n "s/^$1:.*:\(\/.*\):.*/\1/p" "$root/etc/passwd")
	(
		IFS='
'
		set -f
		# shellcheck disable=SC2086,SC2016 # a setting a line; the inner shell expands the rest
		exec env -i $settings PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 \
			TERM=dumb HOME="$home" root="$root" shm="$shm" bind="${BARE_BIND-}" \
			unshare --mount --pid --ipc --fork --kill-child sh -euc '
				mount --bind "$root" "$root" # a root of its own, for programs that change how mounts spread
				cd "$root"
				mount -t proc proc "$root/proc"
				mount -t devpts -o newinstance,ptmxmode=666 devpts "$root/dev/pts"
				[ "$shm" = 0 ] || mount -t tmpfs -o mode=1777,size="$shm" tmpfs "$root/dev/shm"
				for folder in $bind; do
					mkdir -p "$root$folder"
					mount --bind -o ro "$folder" "$root$folder"
				done
				unset shm bind
				chroot --userspec="$1" "$root" env -u root sh -c "cd ~/emad 2>/dev/null || cd; $2"' \
			sh "$1" "$2"
	) <&3 3<&- &
	child=$!
	status=0
	wait "$child" || status=$?
	child=''
	return $status
}

if ! [ -e "$root/etc/debian_version" ]; then
	archive=${BARE_CACHE:-$work}/$release.tar
	if ! [ -e "$archive" ]; then
		apt-config dump Acquire | grep -E '^Acquire::(https?::|Check-)' >"$work/apt.conf" || :
		mmdebstrap --quiet --variant=minbase --include=ca-certificates --aptopt="$work/apt.conf" "$release" - >"$archive.$$"
		mv "$archive.$$" "$archive"
	fi
	mkdir -p "$root"
	tar -xf "$archive" -C "$root"
	cp /etc/resolv.conf "$root/etc/"
	# As Debian's installer writes it. torchrun waits for ever if the host's own name does not resolve.
	printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$(uname -n)" >"$root/etc/hosts"
	cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
	echo force-unsafe-io >"$root/etc/dpkg/dpkg.cfg.d/bare" # the system is gone before a power cut would harm it
	mkdir -p "$root/etc/xdg/pip"
	cp /etc/pip.conf "$root/etc/" 2>/dev/null || :
	cp "${XDG_CONFIG_HOME:-$HOME/.config}/pip/pip.conf" "$root/etc/xdg/pip/" 2>/dev/null || :
	inside root "useradd --create-home --shell /bin/bash new; apt-get update -qq
		[ -z '$packages' ] || apt-get install -y -qq $packages" >"$work/log" 2>&1 || { cat "$work/log" >&2; exit 2; }
	home=$([ $user = root ] && echo /root || echo /home/$user)
	git clone --quiet --no-hardlinks "$checkout" "$root$home/emad"
	chown -R "$(stat -c %u:%g "$root$home")" "$root$home/emad"
fi
inside "$user" "$command"
