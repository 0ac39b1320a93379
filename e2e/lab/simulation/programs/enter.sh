#!/bin/sh
# enter.sh FOLDER COMMAND...: runs a command on a machine, in the current directory.
folder=$1
shift

if ! read -r pid _ 2> /dev/null < "$folder/init"; then
    echo "${folder##*/} is off" >&2
    exit 255
fi
exec nsenter --target="$pid" --net --uts --ipc --mount --pid --wdns="$PWD" "$@"
