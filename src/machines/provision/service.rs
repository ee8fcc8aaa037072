//! Generates the files and the shell code that run the agent as a service, for each init system.
//! This module does no I/O.
//!
//! systemd sandboxes the agent. The processes of users run in their own units without the sandbox:
//! see `docs/internals/security.md`.

use raptor_sys::docker::PODMAN_SOCKET;
use raptor_sys::systemd::{ENGINE_UNITS, HANDOVER_UNIT, TASK_SLICE};

use crate::ssh::InstallPaths;
use crate::ssh::shell::quote;

/// The system that starts services on a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitSystem {
    /// systemd, which also sandboxes the agent.
    Systemd,
    /// `OpenRC`, as on Alpine Linux.
    OpenRc,
    /// runit, as on Void Linux.
    Runit,
    /// An unsupported init system, or none, as in a container.
    Other,
}

impl InitSystem {
    /// Returns the word that matches this init system in a step's `when` list.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Systemd => "systemd",
            Self::OpenRc => "openrc",
            Self::Runit => "runit",
            Self::Other => "no-init",
        }
    }
}

/// A file that defines the agent's service, such as a systemd unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceFile {
    /// The absolute path on the machine.
    pub path: String,
    /// The permission bits, such as `0o644`.
    pub mode: u32,
    /// The content of the file.
    pub text: String,
}

/// The files and the shell commands that manage the agent's service under one init system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The files to install. The service counts as installed if the first one exists.
    pub files: Vec<ServiceFile>,
    /// Shell code that runs before the service is started. It can set the variable `changed` to
    /// force a restart.
    pub prepare: String,
    /// Shell code that starts or restarts the service.
    pub start: String,
    /// Shell code that runs repeatedly while the agent does not respond, and may fix the cause.
    pub while_waiting: String,
    /// Shell code that prints why the agent does not respond.
    pub diagnose: String,
    /// Shell code that stops the service until it is started again. Its failure is ignored.
    pub stop: String,
    /// Shell code that starts a stopped service without waiting for it.
    pub revive: String,
    /// Shell code that stops and removes the service.
    pub remove: String,
}

/// Returns the agent's service for an init system. If `layout` is below a test directory, no init
/// system would find the service, so raptor's own supervisor is used.
pub fn service(init: InitSystem, layout: &InstallPaths) -> Service {
    match init {
        InitSystem::Systemd if layout.is_real() => systemd(layout),
        InitSystem::OpenRc if layout.is_real() => openrc(layout),
        InitSystem::Runit if layout.is_real() => runit(layout),
        _ => supervised(layout),
    }
}

/// Returns the paths of the service files of all init systems.
pub(crate) fn all_service_files(layout: &InstallPaths) -> Vec<String> {
    [systemd(layout), openrc(layout), runit(layout), supervised(layout)]
        .into_iter()
        .flat_map(|service| service.files)
        .map(|file| file.path)
        .collect()
}

/// Returns shell code that stops and removes each kind of service that is installed. Below a test
/// directory, it never calls a real init system.
pub(crate) fn remove_services_script(layout: &InstallPaths) -> String {
    let mut kinds = vec![supervised(layout)];
    if layout.is_real() {
        kinds.extend([systemd(layout), openrc(layout), runit(layout)]);
    }
    let removals = kinds.into_iter().filter_map(|service| {
        let first = quote(&service.files.first()?.path);
        Some(format!("if [ -e {first} ]; then\n{}\nfi\n", service.remove))
    });
    removals.collect()
}

/// Returns a shell command that prints the last lines of the agent's log.
fn log_tail_command(layout: &InstallPaths) -> String {
    format!("tail -n 10 {}", quote(&format!("{}/agent/agent.log", layout.home())))
}

fn systemd(layout: &InstallPaths) -> Service {
    let text = format!(
        "[Unit]\n\
         Description=raptor agent\n\
         Wants=network-online.target\n\
         After=network-online.target\n\
         # Units stop in reverse order, and containers need the mesh until they have exited.\n\
         Before={ENGINE_UNITS} {TASK_SLICE}\n\
         StartLimitIntervalSec=0\n\
         \n\
         [Service]\n\
         ExecStart={} --home {home} agent run\n\
         # No restart after `agent stop`, nor with status 78: evicted from the cluster, or another\n\
         # agent runs.\n\
         Restart=on-failure\n\
         RestartPreventExitStatus=78\n\
         SuccessExitStatus=78\n\
         RestartSec=1\n\
         # Restart less and less often if the agent cannot start.\n\
         RestartSteps=6\n\
         RestartMaxDelaySec=60\n\
         KillMode=mixed\n\
         # A program that eats all memory must not take the agent with it.\n\
         OOMPolicy=continue\n\
         LimitNOFILE=65536\n\
         # Programs of users run in their own units, so the sandbox only limits the agent.\n\
         Environment=RAPTOR_RUN_THROUGH=systemd\n\
         # If `docker` is Podman, it must use its service: the sandbox does not let it act as an engine.\n\
         Environment=CONTAINER_HOST=unix://{PODMAN_SOCKET}\n\
         ReadWritePaths=-{home}\n\
         # This may be a link to a larger disk.\n\
         ReadWritePaths=-{home}/snapshots\n\
         # For the secrets of tasks, which outlive the agent.\n\
         RuntimeDirectory=raptor\n\
         RuntimeDirectoryPreserve=yes\n\
         {CONFINEMENT}\
         \n\
         [Install]\n\
         WantedBy=multi-user.target\n",
        layout.active_binary(),
        home = layout.home()
    );
    let path = layout.under_root("/etc/systemd/system/raptor.service");
    let protection = plaintext_blocking_unit(layout);
    let handover = handover_unit(layout);
    Service {
        prepare: tighten_sandbox(layout),
        while_waiting: relax_sandbox(layout),
        // Between two attempts to start, systemd itself writes several lines.
        diagnose: "systemctl status --no-pager --lines=0 raptor.service; \
              journalctl --no-pager --quiet --since=-2min --lines=15 --output=cat \
              --unit=raptor.service"
            .to_owned(),
        start: format!(
            "if [ -n \"$changed\" ]; then must systemctl daemon-reload; fi\n\
             must systemctl enable raptor.service raptor-protect.service {HANDOVER_UNIT}\n\
             must systemctl restart raptor.service\n\
             must systemctl --no-block start {HANDOVER_UNIT}"
        ),
        stop: "systemctl stop raptor.service >/dev/null 2>&1 </dev/null 8>&-".to_owned(),
        revive: "systemctl --no-block start raptor.service >/dev/null 2>&1 </dev/null 8>&-"
            .to_owned(),
        // systemd remembers a failed unit after its file is gone, and monitoring would report it.
        remove: format!(
            "systemctl disable --now raptor.service || true; \
             systemctl disable --now {HANDOVER_UNIT} || true; \
             systemctl disable raptor-protect.service || true; rm -f {} {} {} {}; rmdir {} || true; \
             systemctl daemon-reload; \
             systemctl reset-failed raptor.service raptor-protect.service || true",
            quote(&path),
            quote(&protection.path),
            quote(&handover.path),
            quote(&drop_in_file(layout)),
            quote(&drop_in_directory(layout))
        ),
        files: vec![ServiceFile { path, mode: 0o644, text }, protection, handover],
    }
}

/// The error message that [`restart_script`] prints if the machine has no service to restart.
pub const NOT_INSTALLED_MESSAGE: &str = "raptor is not installed there";

/// Returns the systemd unit that blocks unencrypted traffic to members' addresses from early boot
/// until the agent runs.
fn plaintext_blocking_unit(layout: &InstallPaths) -> ServiceFile {
    let text = format!(
        "[Unit]\n\
         Description=raptor: block unencrypted traffic to members until the agent runs\n\
         DefaultDependencies=no\n\
         RequiresMountsFor={library} {home}\n\
         # nftables.service clears the packet filter when it starts.\n\
         After=nftables.service\n\
         Before=network-pre.target shutdown.target\n\
         Wants=network-pre.target\n\
         Conflicts=shutdown.target\n\
         \n\
         [Service]\n\
         Type=oneshot\n\
         ExecStart={binary} --home {home} agent protect\n\
         TimeoutStartSec=10\n\
         NoNewPrivileges=yes\n\
         CapabilityBoundingSet=CAP_NET_ADMIN\n\
         \n\
         [Install]\n\
         WantedBy=sysinit.target\n",
        library = layout.install_directory(),
        home = layout.home(),
        binary = layout.active_binary(),
    );
    let path = layout.under_root("/etc/systemd/system/raptor-protect.service");
    ServiceFile { path, mode: 0o644, text }
}

/// Returns the systemd unit that makes the agent hand its data over at the start of a shutdown. The
/// agent's own unit cannot do that, because it stops after Docker.
fn handover_unit(layout: &InstallPaths) -> ServiceFile {
    let text = format!(
        "[Unit]\n\
         Description=raptor: hand over the data of apps with failover before a shutdown\n\
         After=raptor.service network-online.target {ENGINE_UNITS} {TASK_SLICE}\n\
         \n\
         [Service]\n\
         Type=oneshot\n\
         RemainAfterExit=yes\n\
         ExecStart=/bin/sh -c :\n\
         ExecStop=-/bin/sh -c '[ \"$$(systemctl is-system-running)\" != stopping ] || exec \"$$@\"' sh \
         {binary} --home {home} agent hand-over\n\
         TimeoutStopSec=6min\n\
         \n\
         [Install]\n\
         WantedBy=multi-user.target\n",
        home = layout.home(),
        binary = layout.active_binary(),
    );
    ServiceFile {
        path: layout.under_root(&format!("/etc/systemd/system/{HANDOVER_UNIT}")),
        mode: 0o644,
        text,
    }
}

/// Returns a script that restarts the agent under whichever init system has its service.
pub fn restart_script(layout: &InstallPaths) -> String {
    let first = |service: Service| service.files.first().map(|file| quote(&file.path));
    let [systemd, openrc, runit, supervised] =
        [systemd(layout), openrc(layout), runit(layout), supervised(layout)]
            .map(|service| first(service).unwrap_or_default());
    format!(
        "set -eu\n\
         if [ -e {systemd} ]; then systemctl restart raptor.service\n\
         elif [ -e {openrc} ]; then rc-service raptor restart\n\
         elif [ -e {runit} ]; then sv restart raptor\n\
         elif [ -e {supervised} ]; then {supervised}\n\
         else echo '{NOT_INSTALLED_MESSAGE}' >&2; exit 1; fi\n"
    )
}

/// Returns the service for `OpenRC`. It runs raptor's own supervisor, because `supervise-daemon`
/// ignores exit statuses and would restart an evicted agent forever.
fn openrc(layout: &InstallPaths) -> Service {
    let log = format!("{}/agent/agent.log", layout.home());
    let text = format!(
        "#!/sbin/openrc-run\n\
         name=\"raptor agent\"\n\
         command={}\n\
         command_args=\"--home {} agent supervise\"\n\
         command_background=yes\n\
         pidfile=/run/raptor.pid\n\
         output_log={log}\n\
         error_log={log}\n\
         retry=TERM/20/KILL/5\n\
         \n\
         depend() {{\n\
         \tafter localmount net\n\
         \tbefore docker\n\
         }}\n",
        layout.active_binary(),
        layout.home()
    );
    let path = layout.under_root("/etc/init.d/raptor");
    let handover = ServiceFile {
        path: layout.under_root("/etc/init.d/raptor-handover"),
        mode: 0o755,
        text: format!(
            "#!/sbin/openrc-run\n\
             description=\"hand over the data of apps with failover before a shutdown\"\n\
             \n\
             depend() {{\n\
             \tafter raptor docker\n\
             }}\n\
             \n\
             start() {{\n\
             \t:\n\
             }}\n\
             \n\
             stop() {{\n\
             \t[ \"$RC_GOINGDOWN\" != YES ] || {} --home {} agent hand-over || true\n\
             }}\n",
            layout.active_binary(),
            layout.home()
        ),
    };
    Service {
        prepare: String::new(),
        while_waiting: String::new(),
        diagnose: log_tail_command(layout),
        start: "must rc-update add raptor default\nmust rc-update add raptor-handover default\n\
                must rc-service raptor restart\nmust rc-service raptor-handover start"
            .to_owned(),
        stop: "rc-service raptor stop >/dev/null 2>&1 </dev/null 8>&-".to_owned(),
        revive: "rc-service raptor start >/dev/null 2>&1 </dev/null 8>&-".to_owned(),
        remove: format!(
            "for name in raptor-handover raptor; do \
             rc-service $name stop || true; rc-update del $name default || true; done; rm -f {} {}",
            quote(&path),
            quote(&handover.path)
        ),
        files: vec![ServiceFile { path, mode: 0o755, text }, handover],
    }
}

/// Returns the service for runit. It runs raptor's own supervisor, which does not restart an
/// evicted agent. The directory of enabled services depends on the distribution.
fn runit(layout: &InstallPaths) -> Service {
    let text = format!(
        "#!/bin/sh\n\
         exec 2>&1\n\
         exec {} --home {} agent supervise\n",
        quote(&layout.active_binary()),
        quote(&layout.home())
    );
    let path = layout.under_root("/etc/sv/raptor/run");
    let for_each_directory =
        "for place in /var/service /etc/service /etc/runit/runsvdir/default; do";
    Service {
        // runsvdir looks for new services every five seconds, which `sv` waits for.
        prepare: String::new(),
        while_waiting: String::new(),
        diagnose: log_tail_command(layout),
        start: format!(
            "{for_each_directory}\nif [ -d \"$place\" ]; then link /etc/sv/raptor \"$place/raptor\"; break; fi\n\
             done\nsv restart raptor >/dev/null 2>&1 </dev/null 8>&- || true"
        ),
        stop: "sv stop raptor >/dev/null 2>&1 </dev/null 8>&-".to_owned(),
        revive: "sv start raptor >/dev/null 2>&1 </dev/null 8>&-".to_owned(),
        remove: format!(
            "sv stop raptor || true; {for_each_directory} rm -f \"$place/raptor\"; done; rm -rf {}",
            quote(&layout.under_root("/etc/sv/raptor"))
        ),
        files: vec![ServiceFile { path, mode: 0o755, text }],
    }
}

/// Returns the service for machines without a supported init system: a script that starts raptor's
/// own supervisor, and a cron entry that runs the script at boot.
fn supervised(layout: &InstallPaths) -> Service {
    let boot = format!("{}/boot", layout.install_directory());
    let binary = quote(&layout.active_binary());
    let home = quote(&layout.home());
    let log = quote(&format!("{}/agent/agent.log", layout.home()));
    let boot_d = quote(&format!("{boot}.d"));
    let text = format!(
        "#!/bin/sh\n\
         # Starts raptor on machines without a supported init system. cron runs it at boot; without\n\
         # cron, start it yourself.\n\
         log={log}\n\
         (umask 077; mkdir -p \"${{log%/*}}\"; : >>\"$log\")\n\
         if command -v setsid >/dev/null 2>&1; then\n\
         \tset -- setsid\n\
         else\n\
         \tset --\n\
         \ttrap '' HUP\n\
         fi\n\
         \"$@\" {binary} --home {home} agent supervise </dev/null >>\"$log\" 2>&1 &\n\
         # Programs that modules keep running.\n\
         for kept in {boot_d}/*; do [ ! -x \"$kept\" ] || \"$kept\"; done\n"
    );
    let mut files = vec![ServiceFile { path: boot.clone(), mode: 0o755, text }];
    files.push(ServiceFile {
        path: layout.under_root("/etc/cron.d/raptor"),
        mode: 0o644,
        text: format!("@reboot root {}\n", quote(&boot)),
    });
    let paths: Vec<String> = files.iter().map(|file| quote(&file.path)).collect();
    let stop = "\"$binary\" --home \"$home\" agent stop >/dev/null 2>&1 </dev/null 8>&-";
    let revive = format!("{} >/dev/null 2>&1 </dev/null 8>&-", quote(&boot));
    Service {
        prepare: String::new(),
        while_waiting: String::new(),
        diagnose: log_tail_command(layout),
        start: format!("{stop}\n{revive}"),
        stop: stop.to_owned(),
        revive,
        remove: format!("{binary} --home {home} agent stop || true; rm -f {}", paths.join(" ")),
        files,
    }
}

/// The systemd settings for the agent's full sandbox. The agent can access only its home directory,
/// its sockets, its terminals, its network device and the list of name servers.
const CONFINEMENT: &str = "\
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

/// A systemd drop-in that disables those settings of [`CONFINEMENT`] that need namespaces. Its last
/// lines also reset the paths from other drop-ins.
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

/// The warning for the user if the agent runs without the full sandbox.
const WEAK_SANDBOX_NOTE: &str = "systemd cannot fully sandbox the agent here (226/NAMESPACE); in \
                    a Proxmox or LXC container, set `nesting=1` and run `raptor slave` again";

fn drop_in_directory(layout: &InstallPaths) -> String {
    layout.under_root("/etc/systemd/system/raptor.service.d")
}

/// Returns the path of raptor's systemd drop-in. Its name sorts last, so it overrides other
/// drop-ins.
fn drop_in_file(layout: &InstallPaths) -> String {
    format!("{}/zz-raptor.conf", drop_in_directory(layout))
}

/// Returns shell code that restores the full sandbox if the machine can create namespaces.
fn tighten_sandbox(layout: &InstallPaths) -> String {
    let file = quote(&drop_in_file(layout));
    format!(
        "if [ -e {file} ] && systemd-run --quiet --wait --collect -p PrivateTmp=yes \
         -p ProtectSystem=strict true >/dev/null 2>&1 </dev/null 8>&-; then\n\
         rm -f {file}; changed=yes\nfi"
    )
}

/// Returns shell code that weakens the sandbox if the agent has failed to start because of it.
fn relax_sandbox(layout: &InstallPaths) -> String {
    let file = quote(&drop_in_file(layout));
    let text = quote(WITHOUT_NAMESPACES);
    format!(
        "if [ ! -e {file} ] && systemctl show -p ExecMainStatus raptor.service | grep -qx \
         ExecMainStatus=226; then\n\
         printf %s {text} | write {file} 644\n\
         note {}\n\
         must systemctl daemon-reload\nmust systemctl restart raptor.service\nfi",
        quote(WEAK_SANDBOX_NOTE)
    )
}
