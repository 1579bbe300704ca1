#!/bin/sh
# Cancels the jobs that are still running when Snakemake ends.
#
# After Ctrl-C, Snakemake passes its jobs to cancel.sh, but it leaves out those whose state it is
# asking for just then. status.sh therefore notes each running job in a folder. Snakemake starts this
# script with the workflow, passes its first line on to status.sh, and sends it SIGTERM at the end.
folder=$(mktemp -d) && mkdir "$folder/running" || exit
trap '' INT
trap 'ended=yes' TERM
ended=
# Snakemake may still call status.sh after this script has ended, so the folder must outlive both.
(while kill -0 "$PPID"; do sleep 1; done; rm -r "$folder") > /dev/null 2>&1 &
echo "$folder"
until [ "$ended" ]; do
    sleep 1
    # If Snakemake is killed, the jobs go on, and its next run waits for them.
    kill -0 "$PPID" 2> /dev/null || exit
done
# Once the folder has this name, status.sh itself cancels each job that it is asked about.
mv "$folder/running" "$folder/ended" || exit
jobs=$(ls "$folder/ended")
if [ "$jobs" ]; then
    echo "grid: Snakemake has ended, so its remaining jobs are cancelled" >&2
    grid cancel $jobs > /dev/null 2>&1
fi
