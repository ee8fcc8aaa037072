//! The arguments of `docker run` that give a container what its modules need
//! (`docs/decisions/0027-modules-declare-their-needs.md`).

use raptor_model::{Need, Needs};

const DROP_SYS_RESOURCE: &str = "--cap-drop=SYS_RESOURCE";
const TUN_DEVICE: &str = "--device=/dev/net/tun";

/// The mesh's addresses are IPv6. A program reaches its own member's address only if loopback has IPv6 too.
const ENABLE_IPV6: &str = "--sysctl=net.ipv6.conf.all.disable_ipv6=0";

/// The options that the mesh's interface needs. They grant no rights outside the container's network.
const NETWORK: [&str; 3] = ["--cap-add=NET_ADMIN", TUN_DEVICE, ENABLE_IPV6];

/// An engine that is itself in a container often lacks `SYS_RESOURCE`, and so cannot grant `--privileged`.
const NESTING: [&str; 11] = [
    "--cap-add=ALL",
    DROP_SYS_RESOURCE,
    "--security-opt=seccomp=unconfined",
    "--security-opt=apparmor=unconfined",
    "--security-opt=label=disable",
    "--security-opt=systempaths=unconfined",
    "--device-cgroup-rule=a *:* rwm",
    TUN_DEVICE,
    // An overlay cannot be on an overlay.
    "--volume=/var/lib/docker",
    // The engine must not find the processes of the last boot there.
    "--tmpfs=/run/docker",
    "--tmpfs=/run/containerd",
];

pub fn run_arguments(needs: &Needs) -> Vec<&'static str> {
    match (needs.contains(&Need::Nesting), needs.contains(&Need::Network)) {
        (true, true) => [NESTING.as_slice(), &[ENABLE_IPV6]].concat(),
        (true, false) => NESTING.to_vec(),
        (false, true) => NETWORK.to_vec(),
        (false, false) => Vec::new(),
    }
}

/// The argument that an engine has rejected with `refusal`, if the machine works without that argument.
///
/// An engine inside a container cannot drop a capability that it lacks, and may have no TUN device.
pub fn dispensable_argument(needs: &Needs, refusal: &str) -> Option<&'static str> {
    if refusal.contains("CAP_SYS_RESOURCE") {
        Some(DROP_SYS_RESOURCE)
    } else if refusal.contains("/dev/net/tun") && !needs.contains(&Need::Network) {
        Some(TUN_DEVICE)
    } else if refusal.contains("disable_ipv6") && needs.contains(&Need::Nesting) {
        // Swarm and Nomad use the IPv4 addresses.
        Some(ENABLE_IPV6)
    } else {
        None
    }
}
