#!/bin/bash
# init.sh NAME FOLDER: process 1 of a machine. Prints its process ID, as seen from outside, when it is ready.
set -e
name=$1
folder=$2

read -r pid _ < /proc/self/stat
mount -t proc proc /proc
echo "$name" > /proc/sys/kernel/hostname

# Routers and the internet have no files of their own.
if [ -d "$folder/lib" ]; then
    for path in /etc /usr/local/bin; do
        upper=$folder/${path##*/}
        mount -t overlay overlay -o "lowerdir=$path,upperdir=$upper,workdir=$upper.work" "$path"
    done
    if [ -f "$folder/disk" ]; then
        mount -t ext4 -o loop,noinit_itable "$folder/disk" "$folder/data"
    fi
    mount --bind "$folder/lib" /var/lib
    mount --bind "$folder/log" /var/log
    mount -t tmpfs tmpfs /run

    cat /proc/sys/kernel/random/uuid > /run/boot_id
    mount --bind /run/boot_id /proc/sys/kernel/random/boot_id

    # User namespaces need one procfs without mounts on it.
    mkdir -p /run/proc /run/systemd/system
    mount -t proc proc /run/proc
    mount --make-rshared /
fi
echo "$pid"

# The kernel reaps the children of a process that ignores SIGCHLD.
trap '' CHLD
exec sleep infinity > /dev/null 2>&1
