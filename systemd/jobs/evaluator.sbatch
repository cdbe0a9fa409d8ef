#!/bin/sh -e
#SBATCH --nodes 4 --ntasks-per-node 1 --gpus-per-node 8 --cpus-per-task 64 --mem 256G --requeue
#
# Trains a sharded model, and scores its EMA with evaluate.py on the first node. The daemons must listen on port 7475,
# and evaluator.token must have a token with the right "push": see client/docs/multi-node.md.
FIRST=$(scontrol show hostnames | head -n 1)
DAEMONS=$(scontrol show hostnames | sed 's/$/:7475/' | paste -sd,)
export FIRST SRUN_CPUS_PER_TASK="$SLURM_CPUS_PER_TASK"

rm -f scored
(
	trap 'touch scored' EXIT
	EMAD_TOKEN_FILE=evaluator.token emactl watch run42/net --socket "$DAEMONS" --only-new --every 1000 --until-end \
		--timeout 3600 --score loss --exec 'python3 evaluate.py {file}'
) &

# The daemons must outlast the training, so each task starts its own. The traps let them write every step on preemption.
# If the training was complete before this job, no version comes, and the tasks do not wait for the evaluator.
trap : TERM
# shellcheck disable=SC2016
srun sh -ec '
	export EMAD_STATE_DIR=~/run42/$SLURM_NODEID
	emactl start; trap "emactl stop" EXIT; trap "kill \$!; wait" TERM
	last_update() { emactl show run42/net --json 2>/dev/null | grep -o "\"last_update_us\":[0-9]*" || :; }
	before=$(last_update)
	torchrun --nnodes $SLURM_NNODES --node-rank $SLURM_NODEID --nproc-per-node 8 --master-addr $FIRST train.py & wait $!
	[ "$(last_update)" = "$before" ] || until [ -e scored ]; do sleep 1; done'
