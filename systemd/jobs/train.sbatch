#!/bin/bash
#SBATCH --job-name=run42
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --requeue
#
# Trains with a daemon beside rank 0, which slurm-prolog.sh has started. Where a sharded model runs on several nodes, all ranks
# need the same daemon: see "One daemon for all nodes" in client/docs/multi-node.md.
set -euo pipefail

export EMAD_SOCKET=ipc:///run/emad-jobs/$SLURM_JOB_ID/emad.sock
export SRUN_CPUS_PER_TASK=${SLURM_CPUS_PER_TASK:-1} # some versions of srun do not inherit it
first=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)

srun torchrun --nnodes="$SLURM_JOB_NUM_NODES" --nproc_per_node="$SLURM_GPUS_ON_NODE" --rdzv_id="$SLURM_JOB_ID" \
	--rdzv_backend=c10d --rdzv_endpoint="$first:$((20000 + SLURM_JOB_ID % 10000))" train.py
