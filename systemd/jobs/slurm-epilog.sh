#!/bin/sh
#
# Epilog= of slurm.conf: ends the daemon that slurm-prolog.sh has started. It writes the averages to disk before.
set -u
PATH=${PATH:-/usr/local/bin:/usr/bin:/bin}

sockets=${EMAD_JOBS:-/run/emad-jobs}/$SLURM_JOB_ID

if [ "$(id -u)" -eq 0 ]; then
	set -- setpriv --reuid "$SLURM_JOB_USER" --regid "$(id -g "$SLURM_JOB_USER")" --init-groups
fi
# As the user, who could have written another number into the file.
# shellcheck disable=SC2016 # the inner shell expands it
[ ! -e "$sockets/emad.pid" ] ||
	"$@" sh -c 'read -r pid <"$1/emad.pid" && kill "$pid" || exit
		# It waits as long as the daemon writes, and two minutes more.
		until timeout 120 tail --pid="$pid" -s 0.1 -f /dev/null; do
			before=$written written=$(grep wchar "/proc/$pid/io") && [ "$written" != "$before" ] || exit
		done' sh "$sockets" ||
	echo "the emad of job $SLURM_JOB_ID has not ended in order" >&2
rm -rf "$sockets"
exit 0
