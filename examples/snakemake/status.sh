#!/bin/sh
# Prints the state of a job in Snakemake's words. A job counts as running while no machine can say
# how it is doing, because it will go on when they are back. sidecar.sh explains the note.
trap '' INT
note=${SNAKEMAKE_CLUSTER_SIDECAR_VARS:?}/$1
touch "$note" 2> /dev/null || grid cancel "$1" > /dev/null 2>&1
case $(grid show --json "$1") in
    *'"state":"finished"'*) state=success ;;
    *'"state":"failed"'* | *'"state":"cancelled"'* | *'"code":"removed"'*) state=failed ;;
    *) state=running ;;
esac
[ $state = running ] || rm -f "$note"
echo $state
