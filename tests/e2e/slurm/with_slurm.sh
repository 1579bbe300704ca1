#!/bin/bash
# Usage: with_slurm.sh FOLDER COMMAND...
#
# Runs a command beside a real Slurm cluster of one node, whose state is kept in FOLDER. The cluster
# has its own network, host name and process ids, so it reaches nothing and ends with the command.
set -eu
if [ $$ != 1 ]; then
    exec unshare --net --uts --pid --fork --kill-child --mount-proc bash "$0" "$@"
fi
state=$1
shift
mkdir -p "$state"
# Slurm keeps sockets there, whose paths must be short.
mount --bind "$state" /var/spool
state=/var/spool
hostname localhost
ip link set lo up
# Slurm resolves no name, not even localhost, unless the machine has a second address.
ip address add 192.0.2.1/32 dev lo

export SLURM_CONF=$state/slurm.conf
cat > "$SLURM_CONF" <<END
ClusterName=test
SlurmctldHost=localhost
SlurmUser=root
FirstJobId=1000000
AuthInfo=socket=$state/munge
StateSaveLocation=$state/controller
SlurmdSpoolDir=$state/node
SlurmctldPidFile=$state/slurmctld.pid
SlurmdPidFile=$state/slurmd.pid
SlurmctldLogFile=$state/slurmctld.log
SlurmdLogFile=$state/slurmd.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
DefMemPerCPU=100
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=localhost CPUs=${CPUS:-16} RealMemory=200000 Gres=gpu:a100:2
PartitionName=short Nodes=localhost Default=YES
END
echo "Name=gpu Type=a100 File=/dev/null,/dev/zero" > "$state/gres.conf"
(umask 077 && head -c 128 /dev/urandom > "$state/key")
munged --force --key-file "$state/key" --socket "$state/munge" --pid-file "$state/munged.pid" \
    --log-file "$state/munged.log" --seed-file "$state/seed"
slurmctld
slurmd
until [ "$(sinfo --noheader --format %t)" = idle ]; do sleep 0.2; done
"$@"
