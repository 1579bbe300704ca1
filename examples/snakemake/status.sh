#!/bin/sh
# Prints the state of a job in Snakemake's words. A job counts as running while no machine can say
# how it is doing, because it will go on when they are back.
case $(grid show --json "$1") in
    *'"state":"finished"'*) echo success ;;
    *'"state":"failed"'* | *'"state":"cancelled"'* | *'"code":"removed"'*) echo failed ;;
    *) echo running ;;
esac
