# Starts the unit of the role $1 on a host that has its identity. With the join token $2, a deleted node joins again.
if [ -n "$2" ]; then
    umask 077
    mkdir -p /etc/orlop
    touch "/etc/orlop/$1.env"
    chmod 600 "/etc/orlop/$1.env"
    sed -i --follow-symlinks '/^ORLOP_TOKEN=/d' "/etc/orlop/$1.env"
    printf '\nORLOP_TOKEN=%s\n' "$2" >>"/etc/orlop/$1.env"
    systemctl restart "orlop-$1.service"
fi
systemctl enable --now "orlop-$1.service"
