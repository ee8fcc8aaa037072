//! Installs the agent as a service, for each init system. Pure.
//!
//! systemd sandboxes the agent. Programs of users run in their own units without the sandbox: see
//! `docs/decisions/0005-agent-confined-programs-not.md`.

use raptor_sys::docker::PODMAN_SOCKET;
use raptor_sys::systemd::{ENGINE_UNITS, TASK_SLICE};

use crate::ssh::InstallPaths;
use crate::ssh::shell::quote;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitSystem {
    Systemd,
    OpenRc,
    Runit,
    /// Another one, or none, as in a container.
    Other,
}

impl InitSystem {
    /// The name in a step's `when`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Systemd => "systemd",
            Self::OpenRc => "openrc",
            Self::Runit => "runit",
            Self::Other => "no-init",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceFile {
    pub path: String,
    pub mode: u32,
    pub text: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    pub files: Vec<ServiceFile>,
    /// Shell text that runs first. It can set `changed`, which causes a restart.
    pub prepare: String,
    /// Shell text that starts or restarts the service.
    pub start: String,
    /// Shell text that runs repeatedly while the agent does not answer.
    pub help: String,
    /// Shell text that prints why the agent does not answer.
    pub why: String,
    /// Shell text that stops the service until it is started again. Its failure is ignored.
    pub stop: String,
    /// Shell text that starts a stopped service without waiting for it.
    pub revive: String,
    /// Shell text that stops and removes the service.
    pub remove: String,
}

/// The service for an init system. Below a test root no init system finds it, so raptor's own supervisor runs
/// there.
pub fn service(init: InitSystem, layout: &InstallPaths) -> Service {
    match init {
        InitSystem::Systemd if layout.is_real() => systemd(layout),
        InitSystem::OpenRc if layout.is_real() => openrc(layout),
        InitSystem::Runit if layout.is_real() => runit(layout),
        _ => supervised(layout),
    }
}

/// The files of all kinds of service. The probe looks for them.
pub(crate) fn all_service_files(layout: &InstallPaths) -> Vec<String> {
    [systemd(layout), openrc(layout), runit(layout), supervised(layout)]
        .into_iter()
        .flat_map(|service| service.files)
        .map(|file| file.path)
        .collect()
}

/// Shell text that stops and removes every installed kind of service. Below a test root there is none.
pub(crate) fn remove_all_services(layout: &InstallPaths) -> String {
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

fn log_end(layout: &InstallPaths) -> String {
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
        layout.program(),
        home = layout.home()
    );
    let path = layout.path("/etc/systemd/system/raptor.service");
    let early = protection(layout);
    Service {
        prepare: tighten_sandbox(layout),
        help: relax_sandbox(layout),
        // Between two attempts to start, systemd itself writes several lines.
        why: "systemctl status --no-pager --lines=0 raptor.service; \
              journalctl --no-pager --quiet --since=-2min --lines=15 --output=cat \
              --unit=raptor.service"
            .to_owned(),
        start: "if [ -n \"$changed\" ]; then must systemctl daemon-reload; fi\n\
                must systemctl enable raptor.service raptor-protect.service\n\
                must systemctl restart raptor.service"
            .to_owned(),
        stop: "systemctl stop raptor.service >/dev/null 2>&1 </dev/null 8>&-".to_owned(),
        revive: "systemctl --no-block start raptor.service >/dev/null 2>&1 </dev/null 8>&-"
            .to_owned(),
        // systemd remembers a failed unit after its file is gone, and monitoring would report it.
        remove: format!(
            "systemctl disable --now raptor.service || true; \
             systemctl disable raptor-protect.service || true; rm -f {} {} {}; rmdir {} || true; \
             systemctl daemon-reload; \
             systemctl reset-failed raptor.service raptor-protect.service || true",
            quote(&path),
            quote(&early.path),
            quote(&drop_in_file(layout)),
            quote(&drop_in_folder(layout))
        ),
        files: vec![ServiceFile { path, mode: 0o644, text }, early],
    }
}

/// The message of [`restart_script`] if there is no agent to start.
pub const NOT_INSTALLED: &str = "raptor is not installed there";

/// The service that blocks unencrypted traffic to members' addresses from early boot until the agent runs.
fn protection(layout: &InstallPaths) -> ServiceFile {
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
         ExecStart={program} --home {home} agent protect\n\
         TimeoutStartSec=10\n\
         NoNewPrivileges=yes\n\
         CapabilityBoundingSet=CAP_NET_ADMIN\n\
         \n\
         [Install]\n\
         WantedBy=sysinit.target\n",
        library = layout.library(),
        home = layout.home(),
        program = layout.program(),
    );
    let path = layout.path("/etc/systemd/system/raptor-protect.service");
    ServiceFile { path, mode: 0o644, text }
}

/// Shell text that restarts the agent, whatever the init system is.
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
         else echo '{NOT_INSTALLED}' >&2; exit 1; fi\n"
    )
}

/// OpenRC runs raptor's own supervisor. `supervise-daemon` ignores exit statuses, so it would restart an
/// evicted agent forever.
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
        layout.program(),
        layout.home()
    );
    let path = layout.path("/etc/init.d/raptor");
    Service {
        prepare: String::new(),
        help: String::new(),
        why: log_end(layout),
        start: "must rc-update add raptor default\nmust rc-service raptor restart".to_owned(),
        stop: "rc-service raptor stop >/dev/null 2>&1 </dev/null 8>&-".to_owned(),
        revive: "rc-service raptor start >/dev/null 2>&1 </dev/null 8>&-".to_owned(),
        remove: format!(
            "rc-service raptor stop || true; rc-update del raptor default || true; rm -f {}",
            quote(&path)
        ),
        files: vec![ServiceFile { path, mode: 0o755, text }],
    }
}

/// runit runs raptor's own supervisor for the same reason. The folder of enabled services depends on the
/// distribution.
fn runit(layout: &InstallPaths) -> Service {
    let text = format!(
        "#!/bin/sh\n\
         exec 2>&1\n\
         exec {} --home {} agent supervise\n",
        quote(&layout.program()),
        quote(&layout.home())
    );
    let path = layout.path("/etc/sv/raptor/run");
    let places = "for place in /var/service /etc/service /etc/runit/runsvdir/default; do";
    Service {
        // runsvdir looks for new services every five seconds, which `sv` waits for.
        prepare: String::new(),
        help: String::new(),
        why: log_end(layout),
        start: format!(
            "{places}\nif [ -d \"$place\" ]; then link /etc/sv/raptor \"$place/raptor\"; break; fi\n\
             done\nsv restart raptor >/dev/null 2>&1 </dev/null 8>&- || true"
        ),
        stop: "sv stop raptor >/dev/null 2>&1 </dev/null 8>&-".to_owned(),
        revive: "sv start raptor >/dev/null 2>&1 </dev/null 8>&-".to_owned(),
        remove: format!(
            "sv stop raptor || true; {places} rm -f \"$place/raptor\"; done; rm -rf {}",
            quote(&layout.path("/etc/sv/raptor"))
        ),
        files: vec![ServiceFile { path, mode: 0o755, text }],
    }
}

fn supervised(layout: &InstallPaths) -> Service {
    let boot = format!("{}/boot", layout.library());
    let (program, home) = (quote(&layout.program()), quote(&layout.home()));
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
         \"$@\" {program} --home {home} agent supervise </dev/null >>\"$log\" 2>&1 &\n\
         # Programs that modules keep running.\n\
         for kept in {boot_d}/*; do [ ! -x \"$kept\" ] || \"$kept\"; done\n"
    );
    let mut files = vec![ServiceFile { path: boot.clone(), mode: 0o755, text }];
    files.push(ServiceFile {
        path: layout.path("/etc/cron.d/raptor"),
        mode: 0o644,
        text: format!("@reboot root {}\n", quote(&boot)),
    });
    let paths: Vec<String> = files.iter().map(|file| quote(&file.path)).collect();
    let stop = "\"$program\" --home \"$home\" agent stop >/dev/null 2>&1 </dev/null 8>&-";
    let revive = format!("{} >/dev/null 2>&1 </dev/null 8>&-", quote(&boot));
    Service {
        prepare: String::new(),
        help: String::new(),
        why: log_end(layout),
        start: format!("{stop}\n{revive}"),
        stop: stop.to_owned(),
        revive,
        remove: format!("{program} --home {home} agent stop || true; rm -f {}", paths.join(" ")),
        files,
    }
}

/// The full sandbox. The agent can only access its home, its sockets, its terminals, its network device and
/// the list of name servers.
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
const WEAK_SANDBOX_NOTE: &str = "systemd cannot fully sandbox the agent here (226/NAMESPACE); in \
                    a Proxmox or LXC container, set `nesting=1` and run `raptor slave` again";

fn drop_in_folder(layout: &InstallPaths) -> String {
    layout.path("/etc/systemd/system/raptor.service.d")
}

/// The drop-in file. Its name sorts last, so it overrides the others.
fn drop_in_file(layout: &InstallPaths) -> String {
    format!("{}/zz-raptor.conf", drop_in_folder(layout))
}

/// Shell text that restores the full sandbox if the machine can create namespaces.
fn tighten_sandbox(layout: &InstallPaths) -> String {
    let file = quote(&drop_in_file(layout));
    format!(
        "if [ -e {file} ] && systemd-run --quiet --wait --collect -p PrivateTmp=yes \
         -p ProtectSystem=strict true >/dev/null 2>&1 </dev/null 8>&-; then\n\
         rm -f {file}; changed=yes\nfi"
    )
}

/// Shell text that weakens the sandbox if the agent failed because of it.
fn relax_sandbox(layout: &InstallPaths) -> String {
    let (file, text) = (quote(&drop_in_file(layout)), quote(WITHOUT_NAMESPACES));
    format!(
        "if [ ! -e {file} ] && systemctl show -p ExecMainStatus raptor.service | grep -qx \
         ExecMainStatus=226; then\n\
         printf %s {text} | write {file} 644\n\
         note {}\n\
         must systemctl daemon-reload\nmust systemctl restart raptor.service\nfi",
        quote(WEAK_SANDBOX_NOTE)
    )
}
