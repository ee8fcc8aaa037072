//! Tests how the project directory gets from the user's disk to every member and into the
//! containers.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown, symlink};
use std::path::Path;

use super::Containers;
use crate::e2e::hosts::{WORK_LIMIT, images};
use crate::e2e::services::Shop;
use crate::support::docker::{LABEL, image, run_name, small_image};
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

const LARGE_BYTES: usize = 17_000_000;

fn write_project(app: &Containers, directory: &Path) {
    let common = format!(
        "image: {}, command: sleep 1000, stop_signal: SIGKILL, labels: {{{LABEL}: {}}}",
        image(),
        run_name()
    );
    let text = format!(
        "name: {}
services:
  writer: {{{common}, volumes: ['./shared:/s']}}
  reader: {{{common}, user: '1000', configs: [motd],
    volumes: ['./shared:/s:ro', './key.pem:/key.pem:ro', './large:/large:ro']}}
configs: {{motd: {{content: hello}}}}
",
        app.name
    );
    app.shop.write("compose.yaml", &text);
    fs::create_dir_all(directory.join("shared/empty")).unwrap();
    for name in ["shared/mine", "shared/both", "shared/gone", "key.pem"] {
        app.shop.write(name, "1");
    }
    app.shop.write("large", &"x".repeat(LARGE_BYTES));
    symlink("/only/in/the/container", directory.join("shared/link")).unwrap();
    for (name, user, mode) in [("shared/empty", 999, 0o700), ("key.pem", 1000, 0o600)] {
        chown(directory.join(name), Some(user), Some(user)).unwrap();
        fs::set_permissions(directory.join(name), fs::Permissions::from_mode(mode)).unwrap();
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn project_directory_is_copied_shared_merged_and_cleaned_up() {
    let app = Containers { shop: Shop::new(2), name: format!("folder{}", std::process::id()) };
    let sandbox = &app.shop.sandbox;
    let directory = sandbox.path().join("shop");
    let homes = ["local-1", "local-2"].map(|name| sandbox.machine(name));
    let shell = |service: &str, script: &str| {
        let service = format!("{}/{service}", app.name);
        sandbox.raptor(["service", "exec", &service, "--", "sh", "-c", script]).success().stdout
    };
    let wait_for_entries = |subdirectory: &str, count: usize| {
        wait_until(CONVERGENCE_LIMIT, &format!("{count} in {subdirectory} of each member"), || {
            let entries = homes.iter().map(|home| {
                let names = fs::read_dir(home.join(subdirectory)).into_iter().flatten().flatten();
                names.filter(|entry| !entry.file_name().to_string_lossy().starts_with('.')).count()
            });
            let found: Vec<usize> = entries.collect();
            if found == [count; 2] { Ok(()) } else { Err(format!("{found:?}")) }
        });
    };
    write_project(&app, &directory);
    app.shop.deploy(&[]).success();
    shell("writer", "echo -n new > /s/new; echo -n service > /s/both");
    let script =
        "stat -c '%u %a' /s/empty; readlink /s/link; wc -c < /large; cat /key.pem /motd /s/new";
    let expected = format!("999 700\n/only/in/the/container\n{LARGE_BYTES}\n1hellonew");
    assert_eq!(shell("reader", script), expected);
    // Each member stores the manifest and one pack.
    wait_for_entries("services/packs", 2);

    app.shop.write("shared/mine", "2");
    app.shop.write("shared/both", "2");
    fs::remove_file(directory.join("shared/gone")).unwrap();
    let refused = app.shop.deploy(&["--yes"]).run().status(1).stderr_contains("./shared/gone");
    refused.stderr_contains("--allow-file-deletion --allow-file-merge");
    app.shop
        .deploy(&["--allow-file-deletion", "--allow-file-merge"])
        .success()
        .stderr_contains("./shared/both was also changed on the member");
    assert_eq!(shell("reader", "cd /s; cat mine both new; ls gone 2>&- || true"), "2servicenew");

    sandbox.raptor(["service", "rm", &app.name, "--volumes", "--yes"]).success();
    wait_for_entries("services/packs", 0);
    wait_for_entries("services/files", 0);
    let written = format!("volumes/{}.project/files/shared/new", app.name);
    assert_eq!(homes.iter().filter(|home| home.join(&written).exists()).count(), 1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn home_directory_with_noexec_is_named_as_the_cause() {
    const CAUSE: &str = "/var/lib/raptor is mounted with noexec";
    let site = images::site();
    let host = images::host(&site, "strict");
    host.sh("mkdir /var/lib/raptor && mount --bind /var/lib/raptor /var/lib/raptor \
             && mount -o remount,bind,noexec /var/lib/raptor");
    images::add(&site, &[&host]);

    let directory = site.sandbox.path().join("app");
    fs::create_dir(&directory).unwrap();
    raptor_sys::testing::write_script(&directory.join("run.sh"), "#!/bin/sh\nexec sleep 1000\n");
    let deploy = |entrypoint: &str| {
        let service = format!(
            "{{image: '{}', init: false, volumes: ['./run.sh:/run.sh'], entrypoint: {entrypoint}}}",
            small_image()
        );
        fs::write(directory.join("compose.yaml"), format!("services: {{web: {service}}}")).unwrap();
        site.sandbox.raptor(["deploy", "--yes"]).current_dir(&directory).limit(WORK_LIMIT).run()
    };

    deploy("/run.sh").status(1).stderr_contains(CAUSE);
    deploy("sh /run.sh").success().stderr_contains(CAUSE);
}
