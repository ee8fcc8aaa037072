//! The systemd sandbox of the agent, and a weaker one for machines that cannot create namespaces. In a
//! container without nesting, a sandboxed service fails with status 226/NAMESPACE. Pure.

use crate::ssh::InstallPaths;
use crate::ssh::quote::quote;

/// The full sandbox. The agent can only access its home, its sockets, its terminals, its network device and
/// the list of name servers.
pub(super) const CONFINEMENT: &str = "\
    NoNewPrivileges=yes\n\
    CapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_BIND_SERVICE\n\
    ProtectSystem=strict\n\
    # Files of root that the agent's ssh, docker and drivers read.\n\
    ProtectHome=tmpfs\n\
    BindReadOnlyPaths=-/root/.ssh -/root/.docker -/root/.config -/root/.aws\n\
    PrivateTmp=yes\n\
    PrivateDevices=yes\n\
    BindPaths=-/dev/net/tun\n\
    ProtectKernelTunables=yes\n\
    # The settings of the mesh's network device.\n\
    ReadWritePaths=-/proc/sys/net\n\
    # For DNS without systemd-resolved.\n\
    ReadWritePaths=-/etc/resolv.conf\n\
    ProtectKernelModules=yes\n\
    ProtectKernelLogs=yes\n\
    ProtectControlGroups=yes\n\
    ProtectClock=yes\n\
    ProtectHostname=yes\n\
    ProtectProc=invisible\n\
    LockPersonality=yes\n\
    MemoryDenyWriteExecute=yes\n\
    RestrictNamespaces=yes\n\
    RestrictRealtime=yes\n\
    RestrictSUIDSGID=yes\n\
    RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK\n\
    SystemCallArchitectures=native\n\
    SystemCallFilter=@system-service\n\
    SystemCallFilter=~@privileged @resources\n\
    SystemCallErrorNumber=EPERM\n\
    DevicePolicy=closed\n\
    DeviceAllow=/dev/net/tun rw\n\
    DeviceAllow=/dev/ptmx rw\n\
    DeviceAllow=/dev/tty rw\n\
    DeviceAllow=char-pts rw\n\
    KeyringMode=private\n\
    RemoveIPC=yes\n\
    UMask=0077\n";

/// Removes what needs namespaces and keeps the rest of [`CONFINEMENT`]. The last lines also reset drop-ins of
/// others.
const WITHOUT_NAMESPACES: &str = "\
    # The agent failed with status 226/NAMESPACE: this machine cannot create namespaces, like a\n\
    # container without nesting. Running `raptor slave` again checks whether it can.\n\
    [Service]\n\
    Environment=RAPTOR_CONFINED=partly\n\
    ProtectSystem=no\n\
    ProtectHome=no\n\
    PrivateTmp=no\n\
    PrivateDevices=no\n\
    ProtectKernelTunables=no\n\
    ProtectKernelModules=no\n\
    ProtectKernelLogs=no\n\
    ProtectControlGroups=no\n\
    ProtectClock=no\n\
    ProtectHostname=no\n\
    ProtectProc=default\n\
    ReadWritePaths=\n\
    BindPaths=\n\
    BindReadOnlyPaths=\n";

/// The note for the user if the sandbox is weaker.
const NOTICE: &str = "systemd cannot fully sandbox the agent here (226/NAMESPACE); in \
                    a Proxmox or LXC container, set `nesting=1` and run `raptor slave` again";

/// The folder of the service's drop-ins.
pub(super) fn folder(layout: &InstallPaths) -> String {
    layout.path("/etc/systemd/system/raptor.service.d")
}

/// The drop-in file. Its name sorts last, so it overrides the others.
pub(super) fn file(layout: &InstallPaths) -> String {
    format!("{}/zz-raptor.conf", folder(layout))
}

/// Shell text that restores the full sandbox if the machine can create namespaces.
pub(super) fn tighten(layout: &InstallPaths) -> String {
    let file = quote(&file(layout));
    format!(
        "if [ -e {file} ] && systemd-run --quiet --wait --collect -p PrivateTmp=yes \
         -p ProtectSystem=strict true >/dev/null 2>&1 </dev/null 8>&-; then\n\
         rm -f {file}; changed=yes\nfi"
    )
}

/// Shell text that weakens the sandbox if the agent failed because of it.
pub(super) fn relax(layout: &InstallPaths) -> String {
    let (file, text) = (quote(&file(layout)), quote(WITHOUT_NAMESPACES));
    format!(
        "if [ ! -e {file} ] && systemctl show -p ExecMainStatus raptor.service | grep -qx \
         ExecMainStatus=226; then\n\
         printf %s {text} | write {file} 644\n\
         note {}\n\
         must systemctl daemon-reload\nmust systemctl restart raptor.service\nfi",
        quote(NOTICE)
    )
}
