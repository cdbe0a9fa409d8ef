#!/usr/bin/env bash
#
# A real Slurm of one node, with its default settings, ends and suspends jobs: see slurm_cases.py. A second pass adds
# SignalChildrenProcesses=yes. Then it runs systemd/jobs/train.sbatch, with the prolog and the epilog beside it, and at last
# sharded jobs on two nodes: see slurm_nodes.py. For a machine that may be spoilt: see tests/tree.sh. The wheel is installed there.
set -euo pipefail
cd "$(dirname "$0")/../.."

if [ "${1:-}" != alone ]; then
	apt-get -q update >/dev/null
	apt-get -q -y --no-install-recommends install slurmctld slurmd slurm-client munge iproute2 >/dev/null
	exec unshare --net --uts tests/jobs/slurm.sh alone
fi

ip link set lo up
ip address add 10.0.0.1/32 dev lo
hostname node1
printf '127.0.0.1 localhost\n10.0.0.1 node1\n10.0.0.2 node2\n' >/etc/hosts
useradd --create-home alice
sudo() { "$@"; }
eval "$(grep '^sudo install .* /etc/slurm/$' systemd/README.md)"
install -o alice tests/jobs/{train,preemptible}.py /home/alice/
# Names, paths and the node, which claims more processors than it has, so that all cases run at once.
cat >/etc/slurm/slurm.conf <<-'END'
	ClusterName=test
	SlurmctldHost=node1
	SlurmctldLogFile=/var/log/slurm/slurmctld.log
	SlurmdLogFile=/var/log/slurm/%n.log
	SlurmdPidFile=/run/%n.pid
	StateSaveLocation=/var/lib/slurm/state
	SlurmdSpoolDir=/var/lib/slurm/%n
	SlurmdParameters=config_overrides
	GresTypes=gpu
	NodeName=node1 CPUs=32 RealMemory=1000 Gres=gpu:2
	PartitionName=all Nodes=ALL Default=YES
END
echo IgnoreSystemd=yes >/etc/slurm/cgroup.conf                 # none runs here
printf 'Name=gpu File=/dev/%s\n' null zero >/etc/slurm/gres.conf # which nobody opens
mkdir -p /run/munge /var/lib/slurm/{state,node1,node2}
chown munge: /run/munge
setpriv --reuid munge --regid munge --clear-groups munged

wait_until() {
	timeout 240 sh -c "until $1; do sleep 0.2; done" || { echo "in vain: $1"; tail -n 20 slurm-*.out /var/log/slurm/*.log; exit 1; }
}

slurm_start() {
	slurmctld -c
	slurmd
	wait_until 'sinfo --noheader | grep -q idle'
}

slurm_stop() {
	wait_until '! squeue --noheader | grep -q .'
	scontrol shutdown
	wait_until '! pgrep -x "slurmctld|slurmd" >/dev/null'
	rm -r /var/lib/slurm/state/*
}

as_alice() {
	setpriv --reuid alice --regid alice --init-groups env HOME=/home/alice "$@"
}

# Runs the job until both ranks have said how many updates there were; the epilog leaves nothing.
expect() {
	timeout 240 sh -c 'until [ -e slurm-1.out ] && ! squeue --noheader | grep -q .; do sleep 0.2; done' ||
		{ tail -n 12 /var/log/slurm/slurmctld.log; exit 1; }
	if [ "$(grep -c "^updates: $1\$" slurm-1.out)" != 2 ] || [ -e /run/emad-jobs/1 ] || pgrep -x emad; then
		cat slurm-1.out .local/state/emad-jobs/1/*.log
		exit 1
	fi
	tail -n 1 slurm-1.out
}

# Debian's PyTorch is without libuv, which its torchrun asks for.
cd /usr/lib/python3/dist-packages/torch/distributed
sed -i 's/multi_tenant=True,/& use_libuv=False,/' elastic/rendezvous/*.py
sed -i 's/is_master=False,/& use_libuv=False,/' rendezvous.py

cd /home/alice
slurm_start
python3 /emad/tests/jobs/slurm_cases.py defaults
slurm_stop

echo SignalChildrenProcesses=yes >>/etc/slurm/cgroup.conf
slurm_start
python3 /emad/tests/jobs/slurm_cases.py children
slurm_stop
sed -i /SignalChildrenProcesses/d /etc/slurm/cgroup.conf

echo "the example, with its prolog and epilog"
printf 'Prolog=/etc/slurm/slurm-prolog.sh\nEpilog=/etc/slurm/slurm-epilog.sh\n' >>/etc/slurm/slurm.conf
slurm_start
as_alice sbatch --nodes=1 --gpus-per-node=2 --cpus-per-task=2 /emad/systemd/jobs/train.sbatch
expect 10
rm slurm-1.out # so that the next start is waited for
as_alice scontrol requeue 1 # as after a node has failed
# Slurm would wait two minutes; within the second in which a job has ended it refuses to start it again.
as_alice scontrol update JobId=1 StartTime=now+3
expect 20
slurm_stop

# The second node has its own network, host name and /tmp, in which a daemon has its sockets. The rest is shared.
echo "two nodes"
sed -i '/^Prolog=\|^Epilog=/d; s/^NodeName=node1/NodeName=node[1-2]/' /etc/slurm/slurm.conf
unshare --net --uts --mount sh -ec 'hostname node2; mount -t tmpfs tmpfs /tmp; touch node2.up; exec sleep infinity' &
node2=$!
wait_until '[ -e node2.up ]'
ip link add eth0 type veth peer name eth0 netns $node2
ip link set eth0 up
ip route add 10.0.0.2 dev eth0 src 10.0.0.1
nsenter --target $node2 --net sh -ec 'ip link set lo up; ip address add 10.0.0.2/24 dev eth0; ip link set eth0 up'
slurm_start
nsenter --target $node2 --net --uts --mount --root --wd slurmd
wait_until 'sinfo --noheader --states=idle --format=%D | grep -qx 2'
python3 /emad/tests/jobs/slurm_nodes.py || { tail -n 40 slurm-{requeued,cancelled}.out; exit 1; }
slurm_stop
kill $node2
