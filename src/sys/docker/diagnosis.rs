//! Finds out why a `docker` command has failed. The client's messages change between releases, so
//! this module checks the engine instead of reading them.

use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::net::UnixStream;

use crate::docker::{DockerClient, DockerCommand, DockerError};
use crate::error::{SystemError, mentions_full_disk};
use crate::files::SocketPath;
use crate::process::last_lines;

/// How long the check of the engine may delay an error.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

impl DockerClient {
    /// Converts the exit `status` and the error output of the failed `command` to a specific error.
    pub(super) async fn diagnose(
        &self,
        command: String,
        status: Option<i32>,
        stderr: &[u8],
    ) -> DockerError {
        let message = last_lines(stderr);
        // An engine passes the operating system's error on only as text.
        if mentions_full_disk(&String::from_utf8_lossy(stderr)) {
            return SystemError::NoSpace { message }.into();
        }

        // Every client fails this command if it cannot reach the engine.
        let check = self.call(DockerCommand::new(&["version"]).timeout(CHECK_TIMEOUT)).await;
        match check {
            Ok(output) if output.status == Some(0) => {
                SystemError::Command { command, exit_code: status, stderr: message }.into()
            }
            Ok(_) if self.is_socket_denied().await => DockerError::EngineDenied { message },
            Ok(_) => DockerError::EngineUnreachable { message },
            Err(error) => error,
        }
    }

    /// Returns whether the engine has a socket on this host that this user may not open.
    async fn is_socket_denied(&self) -> bool {
        let Ok(endpoint) = self.endpoint().await else { return false };
        let Some(socket) = endpoint.strip_prefix("unix://") else { return false };

        let connect = async {
            let short = SocketPath::new(Path::new(socket))?;
            UnixStream::connect(short.as_path()).await
        };
        connect.await.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::testing::write_script;

    /// Returns a client whose commands print `stdout` and `stderr` and fail, except that `version`
    /// exits with `version_status`.
    fn client(directory: &Path, version_status: u8, stdout: &str, stderr: &str) -> DockerClient {
        let program = directory.join("docker");
        let script = format!(
            "#!/bin/sh\n[ $1 != version ] || exit {version_status}\n\
             echo '{stdout}'; echo '{stderr}' >&2; exit 1\n"
        );
        write_script(&program, &script);
        DockerClient::new(program.to_str().unwrap())
    }

    #[tokio::test]
    async fn state_of_the_engine_decides_and_not_the_wording() {
        let directory = tempfile::tempdir().unwrap();
        let error_of = async |version_status, stderr| {
            let client = client(directory.path(), version_status, "", stderr);
            client.run(DockerCommand::new(&["ps"])).await.unwrap_err()
        };

        let error = error_of(1, "words that no release has used yet").await;
        assert!(matches!(error, DockerError::EngineUnreachable { .. }), "{error}");
        // A command inside a container or a build may print this.
        let error = error_of(0, "Cannot connect to the Docker daemon").await;
        assert!(matches!(error, DockerError::System(SystemError::Command { .. })), "{error}");
        let error = error_of(0, "write /var/lib/docker/x: no space left on device").await;
        assert!(matches!(error, DockerError::System(SystemError::NoSpace { .. })), "{error}");
    }

    #[tokio::test]
    async fn object_is_missing_only_if_the_engine_responds() {
        let directory = tempfile::tempdir().unwrap();
        let inspect = async |version_status, stdout| {
            let client = client(directory.path(), version_status, stdout, "any wording");
            client.inspect::<Value>(DockerCommand::new(&["inspect", "a", "b"])).await
        };

        assert_eq!(inspect(0, "[{}]").await.unwrap().len(), 1);
        assert!(inspect(1, "[]").await.unwrap_err().has_no_engine());
        assert!(inspect(0, "").await.is_err());
    }

    #[tokio::test]
    #[ignore = "needs Docker: run by ./runtests.sh"]
    async fn installed_and_newest_client_are_understood() {
        let directory = tempfile::tempdir().unwrap();
        let newest = std::env::var("RAPTOR_TEST_DOCKER29").unwrap();
        for program in ["docker", &newest] {
            let arguments = ["image", "inspect", "raptor-test-missing:none"];
            let client = DockerClient::new(program);
            let found = client.inspect::<Value>(DockerCommand::new(&arguments)).await;
            assert!(found.unwrap().is_empty(), "{program}");

            let wrapper = directory.path().join("docker");
            let socket = directory.path().join("docker.sock");
            let script =
                format!("#!/bin/sh\nexec {program} -H unix://{} \"$@\"\n", socket.display());
            write_script(&wrapper, &script);
            let client = DockerClient::new(wrapper.to_str().unwrap());
            let error = client.inspect::<Value>(DockerCommand::new(&arguments)).await.unwrap_err();
            assert!(matches!(error, DockerError::EngineUnreachable { .. }), "{program}: {error}");
        }
    }
}
