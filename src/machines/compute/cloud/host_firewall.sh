# Opens the firewall that the image has brought. Arguments: "stock" or "custom", the mesh's UDP port and
# its interface.
#
# A provider's stock image gets no firewall, as at the providers whose images have none, because apps
# publish any port at any time. A custom image keeps the firewall that its author has set up.
set -eu
image=$1
mesh_port=$2
mesh_interface=$3

if command -v ufw >/dev/null 2>&1; then
    if [ "$image" = stock ]; then
        ufw disable
    else
        ufw allow 22,80,443/tcp
        ufw allow "$mesh_port/udp"
        ufw allow in on "$mesh_interface"
    fi
fi

if firewall-cmd --state >/dev/null 2>&1; then
    if [ "$image" = stock ]; then
        systemctl disable --now firewalld
    else
        firewall-cmd --permanent --add-port=22/tcp --add-port=80/tcp --add-port=443/tcp --add-port="$mesh_port/udp"
        firewall-cmd --permanent --zone=trusted --add-interface="$mesh_interface"
        firewall-cmd --reload
    fi
fi
