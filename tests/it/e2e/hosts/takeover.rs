//! Tests the takeover of an app that Docker Compose runs. The test creates the app's container
//! itself, with the labels of Compose 5.5.

use std::fs;
use std::path::PathBuf;

use crate::e2e::services::Shop;
use crate::support::docker::{LABEL, docker, image, run_name, try_docker};
use crate::support::load::get;
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

/// The directories in which `web` has data: a named volume, an anonymous volume, and `./data`.
const DATA_DIRECTORIES: &str = "/db /unnamed /data";

/// A Compose project on a host that two members share.
struct Project {
    shop: Shop,
    name: String,
    /// The id of Compose's container.
    container: String,
}

impl Project {
    /// Starts Compose's container. Its project directory differs from the directory from which
    /// raptor deploys the app.
    fn start() -> Self {
        let name = format!("taken{}", std::process::id());
        let mut project = Self { shop: Shop::new(2), name, container: String::new() };
        fs::create_dir_all(project.directory().join("data")).unwrap();
        let name = &project.name;
        let directory = project.directory().display().to_string();
        let labels = [
            format!("project={name}"),
            format!("project.working_dir={directory}"),
            format!("project.config_files={directory}/compose.yaml"),
            "service=web".to_owned(),
            "container-number=1".to_owned(),
            "oneoff=False".to_owned(),
        ];
        let mut options =
            labels.map(|label| format!("--label=com.docker.compose.{label}")).to_vec();
        options.extend([
            format!("--label={LABEL}={}", run_name()),
            format!("--name={name}-web-1"),
            format!("--publish={}:8000", project.shop.port),
            format!("--volume={name}_db:/db"),
            format!("--volume={directory}/data:/data"),
            format!(
                "--volume={}/shop/server.pl:/server.pl:ro",
                project.shop.sandbox.path().display()
            ),
        ]);
        let image = image();
        let mut run = vec!["run", "--detach", "--init", "--restart=always", "--volume=/unnamed"];
        run.extend(options.iter().map(String::as_str));
        run.extend([
            "--env=WORD=compose",
            "--env=BIND=0.0.0.0",
            &image,
            "perl",
            "/server.pl",
            "8000",
        ]);
        project.container = docker(&run);
        let fill = format!("for place in {DATA_DIRECTORIES}; do echo kept > $place/file; done");
        docker(&["exec", &project.container, "sh", "-c", &fill]);
        project
    }

    fn directory(&self) -> PathBuf {
        self.shop.sandbox.path().join("server")
    }

    fn write(&self, command: &str, mounts: &str) {
        let text = format!(
            "name: {}
services:
  web:
    image: {}
    command: {command}
    init: true
    restart: 'no'
    environment: {{WORD: raptor, BIND: 0.0.0.0}}
    labels: {{{LABEL}: {}}}
    ports: ['{}:8000']
    volumes: ['db:/db', './server.pl:/server.pl:ro', {mounts}]
volumes: {{db: }}
",
            self.name,
            image(),
            run_name(),
            self.shop.port,
        );
        self.shop.write("compose.yaml", &text);
    }

    /// Returns whether Compose's container is running, and its restart policy, as in `true always`.
    fn state(&self) -> String {
        let format = "{{.State.Running}} {{.HostConfig.RestartPolicy.Name}}";
        docker(&["inspect", "--format", format, &self.container])
    }

    fn files(&self, directories: &str) -> String {
        let web = format!("{}/web", self.name);
        let script = format!("for place in {directories}; do cat $place/file; done");
        self.shop
            .sandbox
            .raptor(["service", "exec", &web, "--", "sh", "-c", &script])
            .success()
            .stdout
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        let _removed = self.shop.sandbox.raptor(["service", "rm", &self.name]).run();
        let _removed = try_docker(&["rm", "--force", "--volumes", &self.container]);
        let _removed = try_docker(&["volume", "rm", &format!("{}_db", self.name)]);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn compose_app_comes_back_after_a_failed_takeover_and_keeps_its_data_in_a_good_one() {
    const SERVE: &str = "perl /server.pl 8000";
    const MOUNTS: &str = "'/unnamed', './data:/data'";
    let project = Project::start();
    let shop = &project.shop;
    let name = project.name.as_str();
    let data = project.directory().join("data");

    // An app that has only its name in common with the project is rejected.
    project.write(SERVE, "'./other:/other'");
    let refused = shop.deploy(&["--yes"]).run().status(1).stderr_contains("--app NAME");
    refused.stderr_contains(&format!("the container {name}-web-1 on local-"));

    project.write("sh -c 'exit 3'", MOUNTS);
    let plan = shop.deploy(&["--dry-run"]).success();
    let plan = plan.stdout_contains(&format!("stops the container {name}-web-1"));
    plan.stdout_contains(&format!("uses {} on local-", data.display()));
    shop.deploy(&[]).run().status(1).stderr_contains("there is no terminal on which to ask");
    assert_eq!(project.state(), "true always");

    shop.deploy(&["--yes"])
        .run()
        .status(1)
        .stderr_contains("Compose's containers are running again");
    assert_eq!(project.state(), "true always");
    let response = wait_until(CONVERGENCE_LIMIT, "Compose's answer", || get(shop.port));
    assert!(response.starts_with("compose "), "{response}");

    project.write(SERVE, MOUNTS);
    shop.deploy(&["--yes"]).success().stderr_contains("your files are not sent");
    assert_eq!(project.state(), "false no");
    assert!(get(shop.port).unwrap().starts_with("raptor "));
    assert_eq!(project.files(DATA_DIRECTORIES), "kept\nkept\nkept\n");
    shop.deploy(&[]).success().stdout_contains("already deployed");

    // Start a one-off container, as `docker compose run` does.
    let labels = [format!("project={name}"), "oneoff=True".to_owned()];
    let [of_project, one_off] = labels.map(|label| format!("--label=com.docker.compose.{label}"));
    let run = format!("--label={LABEL}={}", run_name());
    let volume = format!("--volume={name}_db:/db");
    let beside = docker(&[
        "run",
        "--detach",
        &of_project,
        &one_off,
        &run,
        &volume,
        &image(),
        "sleep",
        "100",
    ]);
    wait_until(CONVERGENCE_LIMIT, "the problem in status", || {
        let status = shop.sandbox.raptor(["status"]).run().stdout;
        if status.contains("Compose's containers are running alongside") {
            Ok(())
        } else {
            Err(status)
        }
    });
    docker(&["rm", "--force", &beside]);

    // The member still remembers Compose's project directory after the app and the container are
    // gone.
    shop.sandbox.raptor(["service", "rm", name]).success();
    assert_eq!(project.state(), "false no");
    docker(&["rm", "--volumes", &project.container]);
    project.write(SERVE, "'./data:/data'");
    shop.deploy(&["--yes"]).run().status(1).stderr_contains("which was mounted at /unnamed");
    shop.deploy(&["--yes", "--allow-missing-data"]).success();
    assert_eq!(project.files("/db /data"), "kept\nkept\n");
    shop.sandbox.raptor(["service", "rm", name, "--volumes", "--yes"]).success();
    assert_eq!(fs::read_to_string(data.join("file")).unwrap(), "kept\n");
}
