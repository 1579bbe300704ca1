#!/bin/bash
# Simulates a box of water with GROMACS, which resumes with -cpi. $1 is the number of steps.
set -e
if [ ! -e water.tpr ]; then
    gmx -quiet solvate -cs spc216 -box 2 2 2 -o water.gro
    printf '#include "oplsaa.ff/forcefield.itp"\n#include "oplsaa.ff/spc.itp"\n' >water.top
    printf '[ system ]\nwater\n[ molecules ]\nSOL %s\n' "$(grep -c OW water.gro)" >>water.top
    printf '%s\n' "nsteps = $1" 'dt = 0.001' 'rcoulomb = 0.8' 'rvdw = 0.8' 'nstlog = 100' \
        'coulombtype = reaction-field' 'nstxout-compressed = 100' 'nstenergy = 100' >water.mdp
    gmx -quiet grompp -f water.mdp -c water.gro -p water.top -o water.tpr -maxwarn 3
fi
gmx -quiet mdrun -s water.tpr -cpi state.cpt -cpt 0.03 -reprod -nt 1 -c final.gro
cat final.gro traj_comp.xtc | sha256sum >result
