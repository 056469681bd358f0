# shellcheck shell=bash disable=SC2030,SC2031  # the encoded values are for qsub alone
# What PBS needs beyond other schedulers. job.sh reads this file.

# Submit the script $1 with this job's variables. `qsub -v` turns quotes into backslashes, and treats backslashes and commas
# specially. Such values travel in base64, and GALA_MPI_BASE64 lists their names.
pbs_submit() (
    mapfile -t requests < <(pbs_requests)
    for variable in $(pbs_variables); do
        if [[ "${!variable}" == *[\"\',\\$'\n']* ]]; then
            export "$variable=$(printf %s "${!variable}" | base64 -w 0)"
            export GALA_MPI_BASE64="${GALA_MPI_BASE64:+$GALA_MPI_BASE64:}$variable"
        fi
    done
    qsub ${requests[@]+"${requests[@]}"} -v "$(pbs_variables | paste -sd, -)" "$1"
)

# The resources, queue, account and project of this job's qsub command, as arguments on a line each. Resource_List will
# not do: it has sums such as mem, which qsub refuses beside select. Of an array, only the whole has the command.
pbs_requests() {
    local about arguments=() at option value
    about=$(qstat -f "${PBS_JOBID/\[*\]/[]}" 2> /dev/null) ||
        say "qstat does not answer: the next job has the resources of the script's header, not of qsub's command line" >&2
    # qstat continues a long line after a tab.
    read -ra arguments <<< "$(sed -n 's/^ *Submit_arguments = //p' <<< "${about//$'\n\t'/}")"
    for ((at = 0; at < ${#arguments[@]}; ++at)); do
        [[ ${arguments[at]} == -[lqAP]* ]] || continue
        option=${arguments[at]:0:2} value=${arguments[at]:2}
        if [[ -z $value ]]; then value=${arguments[++at]:-}; fi
        # Quotes are gone, so a value with spaces reaches up to the next option, or to the script at the end.
        while ((at + 2 < ${#arguments[@]})) && [[ ${arguments[at + 1]} != -* ]]; do value+=" ${arguments[++at]}"; done
        printf '%s\n' "$option" "$value"
    done
}

# The same for one member of an array. If the header asked for the array, each member would submit all of it again.
pbs_submit_member() (
    copy=$(mktemp) || exit
    trap 'rm -f "$copy"' EXIT
    sed -E '/^\s*#PBS/ s/\s(-J\s*|-W\s*max_run_subjobs=)\S+//g; /^\s*#PBS\s*(#.*)?$/d' "$1" > "$copy" && pbs_submit "$copy"
)

pbs_variables() { compgen -e | grep -E '^(GALA_MPI_|PYTHONPATH$)'; }

# Decode what pbs_submit has encoded. The quotes of a user's own `qsub -v` cannot be recovered, and the arguments would split
# differently without them. They leave pairs of backslashes, of which the first escapes no space.
pbs_receive() {
    local variable encoded=${GALA_MPI_BASE64:-} given=${GALA_MPI_ARGS:-}
    if [[ "$given" != *[\"\']* && "$given" == *\\[!\ ]*\\* ]]; then
        refuse "GALA_MPI_ARGS: qsub -v has turned quotes into backslashes ($given); put settings that need quotes into a" \
            "TOML file, and pass --preset FILE"
    fi
    for variable in ${encoded//:/ }; do export "$variable=$(base64 -d <<< "${!variable}")"; done
    unset GALA_MPI_BASE64
}

# An MPICH built without PBS, such as the wheel, reaches other nodes by ssh: many sites forbid that, and PBS neither confines
# nor ends such ranks. $1 is the folder of the job scripts.
pbs_start_mpich_ranks() {
    [[ -z "${HYDRA_LAUNCHER:-}${HYDRA_BOOTSTRAP:-}${HYDRA_LAUNCHER_EXEC:-}${HYDRA_BOOTSTRAP_EXEC:-}" ]] || return 0
    if ! command -v pbs_tmrsh > /dev/null; then
        say "pbs_tmrsh: not found; an MPICH built without PBS support needs ssh without a password between the nodes"
    elif ! mpirun -info | grep 'Launchers available:.* pbs' > /dev/null; then
        # On the first node too, so that PBS gives every node its own CUDA_VISIBLE_DEVICES.
        export HYDRA_LAUNCHER=rsh HYDRA_LAUNCHER_EXEC="$1/pbs-rsh.sh" HYDRA_LAUNCHER_AUTOFORK=0
    fi
}

# PBS names each node's GPUs by their UUIDs. A launcher that forwards the first node's would hide the GPUs of all others.
pbs_forward_no_gpus() {
    if [[ "${CUDA_VISIBLE_DEVICES:-}" == @(GPU|MIG)-* ]]; then unset CUDA_VISIBLE_DEVICES; fi
}
