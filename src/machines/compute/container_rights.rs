//! The arguments of `docker run` that give a container what its modules need
//! (`docs/internals/fleet.md`).

use raptor_model::{MachineCapabilities, MachineCapability};

const DROP_SYS_RESOURCE: &str = "--cap-drop=SYS_RESOURCE";
const TUN_DEVICE: &str = "--device=/dev/net/tun";

/// The option that enables IPv6 in a container. The mesh uses IPv6 addresses, and a process can
/// only reach its own member's address if the loopback interface has IPv6 too.
const ENABLE_IPV6: &str = "--sysctl=net.ipv6.conf.all.disable_ipv6=0";

/// The options that the mesh's interface needs. They grant no rights outside the container's
/// network.
const NETWORK: [&str; 3] = ["--cap-add=NET_ADMIN", TUN_DEVICE, ENABLE_IPV6];

/// The options that let a container run containers itself. They replace `--privileged`, which an
/// engine inside a container often cannot grant because it lacks `SYS_RESOURCE`.
const NESTING: [&str; 12] = [
    "--cap-add=ALL",
    DROP_SYS_RESOURCE,
    "--security-opt=seccomp=unconfined",
    "--security-opt=apparmor=unconfined",
    "--security-opt=label=disable",
    "--security-opt=systempaths=unconfined",
    "--device-cgroup-rule=a *:* rwm",
    TUN_DEVICE,
    // An overlay file system cannot be stacked on another overlay file system.
    "--volume=/var/lib/docker",
    // Docker 29 keeps its layers here if the machine's init system starts containerd.
    "--volume=/var/lib/containerd",
    // The inner engine must not find the state of processes from the previous boot.
    "--tmpfs=/run/docker",
    "--tmpfs=/run/containerd",
];

/// Returns the options of `docker run` that grant the privileges in `needs`.
pub(super) fn run_arguments(needs: &MachineCapabilities) -> Vec<&'static str> {
    match (needs.contains(&MachineCapability::Nesting), needs.contains(&MachineCapability::Network))
    {
        (true, true) => [NESTING.as_slice(), &[ENABLE_IPV6]].concat(),
        (true, false) => NESTING.to_vec(),
        (false, true) => NETWORK.to_vec(),
        (false, false) => Vec::new(),
    }
}

/// Returns the option that the engine's error message `message` complains about, if the machine
/// also works without that option.
///
/// An engine inside a container cannot drop a capability that it lacks, and may have no TUN device.
pub(super) fn rejected_optional_argument(
    needs: &MachineCapabilities,
    message: &str,
) -> Option<&'static str> {
    if message.contains("CAP_SYS_RESOURCE") {
        Some(DROP_SYS_RESOURCE)
    } else if message.contains("/dev/net/tun") && !needs.contains(&MachineCapability::Network) {
        Some(TUN_DEVICE)
    } else if message.contains("disable_ipv6") && needs.contains(&MachineCapability::Nesting) {
        // Swarm and Nomad use the IPv4 addresses.
        Some(ENABLE_IPV6)
    } else {
        None
    }
}
