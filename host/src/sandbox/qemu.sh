#!/bin/sh
# Mounted over QEMU in the host's namespace. It moves a guest's QEMU into its sandbox, and keeps the process ID.
set -eu
tools=/run/live/sandbox
qemu=$(cat $tools/path)

if [ "${1:-}" != --inside ]; then
    exec unshare --user --map-root-user --mount --propagation=slave --net --ipc --uts "$0" --inside "$@"
fi
shift
if [ "${1:-}" != -name ]; then
    # libvirt's probe has no guest. QEMU must run from its own path to find its modules.
    mount -n --bind "$tools/bin/${qemu##*/}" "$qemu"
    exec "$qemu" "$@"
fi

name=${2#guest=}
guest=/run/live/guests/${name%%,*}
root=$guest/root
if [ -s "$guest/cgroup" ]; then
    echo $$ >"$(cat "$guest/cgroup")/cgroup.procs" || echo "warning: QEMU has no cgroup of its own" >&2
fi
# Without free memory, the kernel ends a guest before the object store.
echo 200 >/proc/self/oom_score_adj || true

file() {
    [ -e "$1" ] || return 0
    mkdir -p "$root${1%/*}"
    [ -e "$root$1" ] || : >"$root$1"
    mount -nc --bind "$1" "$root$1"
}
folder() {
    mkdir -p "$root$2"
    mount -nc --rbind "$1" "$root$2"
}

# pivot_root refuses a mount that was inherited from another user namespace.
mount -nc --rbind "$root" "$root"
while IFS= read -r path; do file "$path"; done <"$guest/files"
for argument; do
    case $argument in
    '{"qom-type":"secret","id":"masterKey0",'*) path=${argument#*'"file":"'} && file "${path%%'"'*}" ;;
    socket,id=chrtpm,path=*) file "${argument#*path=}" ;;
    esac
done
for path in /dev/null /dev/zero /dev/random /dev/urandom /dev/kvm; do file $path; done
folder "$guest/sockets" /run/shared
# The rest of /proc has kernel settings that root could change, and other processes' arguments.
folder /proc/$$ /proc/self

# Only programs, libraries and firmware, and none of them writable.
prefix=${qemu%/*/*}
[ "$prefix" != /usr ] || prefix=
system=$(
    printf '%s\n' /bin /lib /lib64 /usr/bin /usr/lib /usr/lib64 /usr/share /etc/ld.so.cache /etc/localtime
    [ -z "$prefix" ] || printf '%s\n' "$prefix/bin" "$prefix/lib" "$prefix/lib64" "$prefix/share"
)
for path in $system; do
    if [ ! -d "$path" ]; then
        file "$path"
    elif [ -L "$path" ]; then
        mkdir -p "$root${path%/*}"
        ln -sfT "$(readlink "$path")" "$root$path"
    elif [ "$path" = "${qemu%/*}" ]; then
        folder $tools/bin "$path"
    else
        folder "$path" "$path"
    fi
done
while read -r _ _ _ _ point _; do
    for path in $system; do
        case $point in "$root$path" | "$root$path"/*) mount -nc -o remount,bind,ro "$point" ;; esac
    done
done <<END
$(cat /proc/self/mountinfo)
END
mount -nc -o remount,bind,ro "$root"

cd "$root"
pivot_root . .
umount -ncl .
cd /
exec setpriv --no-new-privs --bounding-set=-all --inh-caps=-all "$qemu" "$@"
