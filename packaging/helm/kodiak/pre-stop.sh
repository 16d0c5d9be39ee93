# The preStop hook of a cluster's pod. It keeps the node running while the other pods need it.
# A rollout looks only at the pods with higher numbers, and ignores the disruption budget.
set -u
ready_pods=$1
deadline=$(($(date +%s) + $2))
shutdown_seconds=$3

# The other processes of this name are probes and commands.
node=
for pid in $(pidof kodiak); do
    if grep -q -e --peer= "/proc/$pid/cmdline"; then node=$pid; fi
done

# A pod that is broken itself must be replaceable. One slow response does not show that.
is_ready() {
    kodiak health || { sleep 5 && kodiak health; }
}

# After an uninstall or a scale to zero, no pod will return. A DNS timeout does not show that.
all_pods_are_gone() {
    nslookup -type=a "$ready_pods" 2>&1 | grep -qE 'NXDOMAIN|No answer'
}

# Time to leave the Service. After SIGTERM the node serves for 5 s more, and tells clients to reconnect.
sleep 5

# The mounted settings can be invalid, or meant for the next version. A terminating pod gets no correction.
logged=
until verdict=$(KODIAK_CONFIG_DIRS='' kodiak node may-stop 2>&1); do
    if [ -e /tmp/stop-now ] || [ "$(date +%s)" -ge "$deadline" ] || all_pods_are_gone || ! is_ready; then
        break
    fi
    if [ "$verdict" != "$logged" ]; then
        echo "Delaying the shutdown. To stop anyway, create /tmp/stop-now. $verdict" >"/proc/$node/fd/2"
        logged=$verdict
    fi
    sleep 5
done >/dev/null 2>&1

# The pod's grace period includes the wait, so the kubelet would not end a shutdown that hangs.
(sleep "$shutdown_seconds" && kill -KILL "$node") >/dev/null 2>&1 &
