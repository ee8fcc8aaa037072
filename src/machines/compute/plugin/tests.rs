//! Tests the `plugin` driver with small shell scripts, some of which violate the protocol.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use raptor_store::secrets::SecretReadError;
use raptor_sys::error::SystemError;
use raptor_sys::testing::write_script;
use serde_json::json;
use zeroize::Zeroizing;

use super::*;
use crate::compute::conformance::{self, ConformanceOptions, fresh_cluster, fresh_spec};
use crate::compute::plugin::wire::PluginErrorCode;
use crate::compute::{create_driver, no_secrets};

/// Returns the example plug-in from the documentation, which stores each machine as a file.
fn example_plugin_script() -> &'static str {
    let page = include_str!("../../../../docs/guides/drivers.md");
    let program = page.split("```sh\n").nth(1).and_then(|rest| rest.split("```").next());
    program.expect("docs/guides/drivers.md shows a program")
}

struct Fixture {
    directory: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn plugin(&self, text: &str, settings: Value) -> PluginDriver {
        let path = self.path("raptor-driver-it");
        write_script(&path, text);
        PluginDriver::from_executable("mine", serde_json::from_value(settings).unwrap(), &path)
    }

    fn files(&self, change: impl Fn(&str) -> String) -> PluginDriver {
        let store = self.path("store");
        let _there_already = fs::create_dir(&store);
        self.plugin(&change(example_plugin_script()), json!({"settings": {"store": store}}))
    }

    /// Creates a plug-in that runs `script` for `describe`.
    fn scripted_plugin(&self, script: &str, settings: Value) -> PluginDriver {
        self.plugin(&format!("#!/bin/sh\ncat >/dev/null\n{script}\n"), settings)
    }

    /// Waits until a plug-in has written `count` process ids to the file `pids`, and returns them.
    async fn pids(&self, count: usize) -> Vec<i32> {
        for _ in 0..1000 {
            let text = fs::read_to_string(self.path("pids")).unwrap_or_default();
            let pids: Vec<i32> = text.lines().filter_map(|line| line.parse().ok()).collect();
            if pids.len() == count {
                return pids;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("it did not write {count} process ids");
    }
}

async fn wait_until_gone(pids: &[i32]) {
    for _ in 0..1000 {
        let lives = |pid: &&i32| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            !stat.is_empty() && !stat.contains(") Z ")
        };
        if pids.iter().all(|pid| !lives(&pid)) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("some of {pids:?} still run");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn correct_plugin_passes_the_conformance_tests() {
    let fixture = Fixture::new();
    let plugin = fixture.files(str::to_owned);
    conformance::assert_conforms(&plugin, Duration::from_millis(20)).await;
    let available = plugin.check().await.unwrap();
    assert_eq!(available.summary, "files 7, a directory");
    assert_eq!(plugin.scope().await.unwrap(), "mine");
    let catalog = plugin.catalog().await.unwrap().unwrap();
    assert_eq!(catalog.sizes.iter().map(|size| size.name.as_str()).collect::<Vec<_>>(), ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conformance_tests_detect_faulty_plugins() {
    for (from, to) in [
        (
            "ln \"$new\" \"$store/$request_id\" 2>/dev/null || : somebody was faster",
            "cp \"$new\" \"$store/$request_id\"",
        ),
        ("grep -q \"$(field cluster)\"", "grep -q cluster"),
        ("rm -f \"$store/$request_id\"", ":"),
        ("get) printf", "get) echo '{\"result\": null}' ;;\nnever) printf"),
        ("\"$(field name)\" >", "other >"),
        ("\"protocols\": [1]", "\"protocols\": [2, 3]"),
    ] {
        let fixture = Fixture::new();
        let plugin = fixture.files(|text| {
            assert!(text.contains(from), "{from}");
            text.replace(from, to)
        });
        let options = ConformanceOptions {
            create_time: Some(Duration::from_millis(20)),
            ..ConformanceOptions::default()
        };
        let results = conformance::run(&plugin, options, |_| {}).await;
        assert!(results.iter().any(|result| result.fault.is_some()), "{to} goes unnoticed");
    }
}

#[tokio::test]
async fn plugin_of_a_compute_type_receives_cluster_secrets() {
    let fixture = Fixture::new();
    let received = fixture.path("heard");
    let program = format!("#!/bin/sh\ncat >{}\necho '{{\"result\": null}}'\n", received.display());
    // Only the script file is needed here, because the plug-in is opened again through the
    // configuration.
    drop(fixture.plugin(&program, json!({})));
    let settings = json!({
        "driver": "plugin", "plugin": "it", "folder": fixture.directory.path(),
        "secrets": {"token": "secret:lab"},
    });
    let secrets: SecretLookup = Arc::new(|name| match name {
        "lab" => Ok(Zeroizing::new("hunter2".to_owned())),
        _ => Err(SecretReadError::Unknown.into()),
    });
    let open =
        |secrets| create_driver("mine", &settings, &fixture.path("machines"), secrets).unwrap();
    let found = open(secrets).find(RequestId::from_bytes([7; 10])).await.unwrap();
    assert_eq!(found, None);
    let line: Value = serde_json::from_str(&fs::read_to_string(received).unwrap()).unwrap();
    assert_eq!(line["secrets"], json!({"token": "hunter2"}));
    let error = open(no_secrets()).find(RequestId::from_bytes([7; 10])).await.unwrap_err();
    assert!(error.cause.to_string().contains("secret:lab"), "{}", error.cause);
}

#[tokio::test]
async fn plugin_protocol_errors_are_reported_without_hanging() {
    let fixture = Fixture::new();
    for (script, why) in [
        ("echo hello; sleep 100", "not a JSON object"),
        ("echo '{\"result\": {}}'; echo '{\"result\": {}}'", "more output after its response"),
        ("yes '{\"progress\": \"on\"}'", "more than 10000 steps"),
        ("yes 1 | tr -d '\\n'", "it printed more than"),
        ("echo '{\"result\": 3}'", "invalid type"),
    ] {
        let plugin = fixture.scripted_plugin(script, json!({}));
        let error = plugin.describe().await.unwrap_err();
        let is_reported = matches!(error, ComputeCause::Plugin(PluginCause::Malformed { .. }));
        assert!(is_reported && error.to_string().contains(why), "{script}: {error}");
    }
    let script = "echo 'no route to the moon' >&2; exit 3";
    let error = fixture.scripted_plugin(script, json!({})).describe().await.unwrap_err();
    let message = "`raptor-driver-it describe` exited without a response (exit status: 3): \
                no route to the moon";
    assert_eq!(error.to_string(), message);
    let failing = fixture.scripted_plugin("echo '{\"result\": {}}'; exit 1", json!({}));
    assert!(matches!(
        failing.describe().await.unwrap_err(),
        ComputeCause::Plugin(PluginCause::NoResponse { .. })
    ));
}

#[tokio::test]
async fn background_process_of_a_plugin_does_not_delay_the_response() {
    let fixture = Fixture::new();
    let script =
        "sleep 600 &\necho $! >\"${0%/*}/pids\"\necho '{\"result\": {\"protocols\": [1]}}'";
    // The call would time out if it waited for the background process.
    fixture.scripted_plugin(script, json!({})).describe().await.unwrap();
    // raptor must not kill processes that a plug-in leaves running, because one of them may be the
    // machine.
    let pid = fixture.pids(1).await[0];
    let pid = rustix::process::Pid::from_raw(pid).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
}

/// A script that writes its own process id and that of a child, and keeps running. Both ignore
/// `SIGTERM`.
const IGNORES_SIGTERM_SCRIPT: &str =
    "trap '' TERM\nsleep 100 &\nprintf '%s\\n' $$ $! >\"${0%/*}/pids\"\nwait";

#[tokio::test]
async fn plugin_is_killed_with_its_children_at_its_deadline() {
    let fixture = Fixture::new();
    let plugin = fixture.scripted_plugin(IGNORES_SIGTERM_SCRIPT, json!({"timeout_ms": 30_000}));
    // Advance the clock past the deadline only after the plug-in has started its child, however
    // long that takes.
    let pass_the_deadline = async {
        let pids = fixture.pids(2).await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(30)).await;
        tokio::time::resume();
        pids
    };
    let (described, pids) = tokio::join!(plugin.describe(), pass_the_deadline);
    let error = described.unwrap_err();
    assert!(matches!(error, ComputeCause::System(SystemError::TimedOut { .. })), "{error}");
    assert!(error.to_string().starts_with("`raptor-driver-it describe` took longer than"));
    wait_until_gone(&pids).await;
}

#[tokio::test]
async fn plugin_is_killed_with_its_children_when_the_call_is_cancelled() {
    let fixture = Fixture::new();
    let plugin = fixture.scripted_plugin(IGNORES_SIGTERM_SCRIPT, json!({}));
    let pids = tokio::select! {
        _ = plugin.describe() => panic!("it ended by itself"),
        pids = fixture.pids(2) => pids,
    };
    wait_until_gone(&pids).await;
}

#[tokio::test]
async fn plugin_receives_secrets_only_on_standard_input() {
    let fixture = Fixture::new();
    let file = fixture.path("token");
    fs::write(&file, "hunter2\n").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let script = "#!/bin/sh\nread -r line\n\
        case $line in *hunter2*) ;; *) exit 4 ;; esac\n\
        if tr '\\0' '\\n' </proc/$$/cmdline | grep hunter2; then exit 5; fi\n\
        if tr '\\0' '\\n' </proc/$$/environ | grep hunter2; then exit 6; fi\n\
        [ \"${CARGO_MANIFEST_DIR:-}\" ] || exit 7\n\
        [ -z \"${CARGO_PKG_NAME:-}\" ] || exit 8\n\
        echo \"the token hunter2 is wrong\" >&2\n\
        echo '{\"error\": {\"code\": \"auth\", \"message\": \"hunter2 is not accepted\"}}'\n";
    let settings = json!({"secrets": {"token": file}, "environment": ["CARGO_MANIFEST_DIR"]});
    let error = fixture.plugin(script, settings).check().await.unwrap_err();
    let texts = format!("{error} {} {:?} {}", error.cause, error.cause, error.hint());
    assert!(texts.contains("[secret] is not accepted") && !texts.contains("hunter2"), "{texts}");
    assert!(texts.contains("check that its secrets are set"), "{texts}");
}

#[tokio::test]
async fn plugin_call_is_retried_only_after_a_retryable_error() {
    let fixture = Fixture::new();
    let count =
        |fixture: &Fixture| fs::read_to_string(fixture.path("calls")).unwrap().lines().count();
    let script = "echo >>\"${0%/*}/calls\"\n\
        if [ \"$(wc -l <\"${0%/*}/calls\")\" -lt 3 ]; then\n\
        echo '{\"error\": {\"code\": \"rate_limited\", \"message\": \"slower\", \
        \"retryable\": true, \"retry_after_ms\": 10}}'\nelse\n\
        echo '{\"result\": {\"protocols\": [1]}}'\nfi";
    fixture.scripted_plugin(script, json!({})).describe().await.unwrap();
    assert_eq!(count(&fixture), 3);
    let fixture = Fixture::new();
    let script = "echo >>\"${0%/*}/calls\"\n\
        echo '{\"error\": {\"code\": \"quota\", \"message\": \"ten machines are enough\"}}'";
    let error = fixture.scripted_plugin(script, json!({})).describe().await.unwrap_err();
    let ComputeCause::Plugin(PluginCause::Rejected { code: PluginErrorCode::Quota, .. }) = &error
    else {
        panic!("{error}")
    };
    assert_eq!(count(&fixture), 1);
    assert_eq!(error.to_string(), "`raptor-driver-it describe` failed: ten machines are enough");
}

#[test]
fn plugin_protocol_matches_the_documented_example() {
    let page = include_str!("../../../../docs/guides/drivers.md");
    let blocks = page.split("```json\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut lines = blocks.skip(1).flat_map(str::lines);
    let asked: Value = serde_json::from_str(lines.next().unwrap()).unwrap();
    let input = wire::CallInput {
        parameters: &asked["parameters"],
        settings: asked["settings"].as_object().unwrap(),
        secrets: [("token", "hunter2")].into(),
        deadline: Duration::from_secs(60),
    };
    let message = wire::encode_request(Method::Get, input).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&message).unwrap(), asked);
    let mut reader = wire::PluginReplyReader::default();
    let progress = reader.parse_line(lines.next().unwrap().as_bytes());
    assert_eq!(progress.unwrap().as_deref(), Some("copying the disk"));
    reader.parse_line(lines.next().unwrap().as_bytes()).unwrap();
    let response: PluginMachine =
        serde_json::from_value(reader.finish().unwrap().unwrap()).unwrap();
    let machine = response.try_into_machine().unwrap();
    assert!(machine.access.is_some() && machine.running);
    let mut refused = wire::PluginReplyReader::default();
    refused.parse_line(lines.next().unwrap().as_bytes()).unwrap();
    let rejection = refused.finish().unwrap().unwrap_err();
    assert_eq!(
        (rejection.code, rejection.retry_after_ms),
        (PluginErrorCode::RateLimited, Some(2000))
    );
    assert_eq!(lines.next(), None);
}

#[tokio::test]
async fn plugin_never_destroys_a_machine_of_another_cluster() {
    let fixture = Fixture::new();
    let plugin = fixture.files(str::to_owned);
    let spec = fresh_spec("web-1", fresh_cluster());
    let machine = plugin.create(&spec).await.unwrap();
    // The id in this record is forged, so raptor must destroy the machine that the plug-in finds
    // instead.
    let forged = Machine { id: "f-1".to_owned(), ..machine.clone() };
    plugin.destroy(&Machine { cluster: fresh_cluster(), ..machine.clone() }).await.unwrap();
    assert_eq!(plugin.find(spec.request_id).await.unwrap(), Some(machine));
    plugin.destroy(&forged).await.unwrap();
    assert_eq!(plugin.find(spec.request_id).await.unwrap(), None);
}

fn settings(value: Value) -> PluginSettings {
    serde_json::from_value(value).unwrap()
}

#[test]
fn invalid_plugin_names_and_settings_are_refused() {
    settings(json!({"plugin": "open-nebula_2", "sha256": "aB".repeat(32)})).check().unwrap();
    for (value, path) in [
        (json!({"plugin": "../x"}), "plugin"),
        (json!({"plugin": ""}), "plugin"),
        (json!({"plugin": ".."}), "plugin"),
        (json!({"folder": "plugins"}), "folder"),
        (json!({"sha256": "abc"}), "sha256"),
        (json!({"timeout_ms": 0}), "timeout_ms"),
        (json!({"create_timeout_ms": DAY_MS + 1}), "create_timeout_ms"),
    ] {
        let Err(ComputeCause::Settings { path: refused, .. }) = settings(value).check() else {
            panic!("{path} is not refused")
        };
        assert_eq!(refused, path);
    }
}

#[test]
fn plugin_secrets_are_read_from_private_files_and_never_shown() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    fs::write(&file, "hunter2\n").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let settings = settings(json!({"secrets": {"token": file}}));
    let secrets = settings.read_secrets(&no_secrets()).ok().unwrap();
    assert_eq!(secrets.reveal(), [("token", "hunter2")].into());
    assert_eq!(secrets.redact("hunter2 is wrong"), "[secret] is wrong");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    let error = settings.read_secrets(&no_secrets()).err().unwrap().to_string();
    assert!(error.contains("mode 0644, expected 0600"), "{error}");
    let unset = PluginSettings {
        secrets: [("token".to_owned(), "$NO_SUCH_VARIABLE_7".to_owned())].into(),
        ..PluginSettings::default()
    };
    let error = unset.read_secrets(&no_secrets()).err().unwrap().to_string();
    assert!(error.ends_with("NO_SUCH_VARIABLE_7 is not set"), "{error}");
}

#[test]
fn plugin_settings_can_refer_to_a_cluster_secret() {
    let settings = settings(json!({"secrets": {"token": "secret:lab"}}));
    let sealed: SecretLookup = Arc::new(|name| match name {
        "lab" => Ok(Zeroizing::new("hunter2".to_owned())),
        _ => Err(SecretReadError::Unknown.into()),
    });
    let secrets = settings.read_secrets(&sealed).ok().unwrap();
    assert_eq!(secrets.reveal(), [("token", "hunter2")].into());
    let error = settings.read_secrets(&no_secrets()).err().unwrap().to_string();
    assert!(error.starts_with("cannot read the secret \"token\": secret:lab: "), "{error}");
}
