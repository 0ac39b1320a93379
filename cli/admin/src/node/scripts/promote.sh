# Stops the node of an agent, and gives its data directory with volumes and images to the server. `install.sh` follows.
if [ -d /var/lib/orlop-agent/nodes ]; then
    [ -L /var/lib/orlop ] || [ ! -d /var/lib/orlop ] || rmdir /var/lib/orlop
    systemctl disable --now orlop-agent.service
    orlop reset --data-dir /var/lib/orlop-agent
    if [ -L /var/lib/orlop ]; then
        # The links stay, and neither is left without its directory.
        agent=$(readlink -f /var/lib/orlop-agent)
        mv -T "$agent" "$(readlink -f /var/lib/orlop)"
        [ ! -L /var/lib/orlop-agent ] || mkdir -m 700 "$agent"
    else
        mv -T /var/lib/orlop-agent /var/lib/orlop
    fi
fi
rm -f /etc/systemd/system/orlop-agent.service
[ ! -e /etc/orlop/agent.env ] || mv -n /etc/orlop/agent.env /etc/orlop/server.env || true
