#!/bin/sh
# Cancels the jobs that are still running when Snakemake ends.
#
# After Ctrl-C, Snakemake passes its jobs to cancel.sh, but it leaves out those whose state it is
# asking for just then. status.sh therefore notes each running job in a folder. Snakemake starts this
# script with the workflow, passes its first line on to status.sh, and sends it SIGTERM at the end.
folder=$(mktemp -d) && mkdir "$folder/running" || exit
trap 'rm -r "$folder"' EXIT
trap '' INT
trap 'ended=yes' TERM
ended=
echo "$folder/running"
until [ "$ended" ]; do
    sleep 1
    # If Snakemake is killed, the jobs go on, and its next run waits for them.
    kill -0 "$PPID" 2> /dev/null || exit
done
# Once the folder is renamed, status.sh can't note a job, and cancels it instead.
mv "$folder/running" "$folder/ended"
ls "$folder/ended" | xargs -r grid cancel > /dev/null 2>&1
