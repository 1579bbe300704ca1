#!/bin/sh
# Prints the state of a job in Snakemake's words. A job counts as running while no machine can say
# how it is doing, because it will go on when they are back. A job that the grid has removed or
# does not know counts as failed. sidecar.sh explains the folder.
trap '' INT
folder=$SNAKEMAKE_CLUSTER_SIDECAR_VARS
if [ "$folder" ]; then
    touch "$folder/running/$1" 2> /dev/null
    if [ -e "$folder/ended" ]; then grid cancel "$1" > /dev/null 2>&1; fi
fi
case $(grid show --json "$1") in
    *'"state":"finished"'*) state=success ;;
    *'"state":"failed"'* | *'"state":"cancelled"'*) state=failed ;;
    *'"code":"removed"'* | *'"code":"unknown-job"'*) state=failed ;;
    *) state=running ;;
esac
if [ "$folder" ] && [ $state != running ]; then rm -f "$folder/running/$1"; fi
echo $state
