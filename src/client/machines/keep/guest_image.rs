//! Gives the first machine of `spawn --keep` the image for the machines inside it.

use std::time::Duration;

use raptor_api::PinImage;
use raptor_machines::compute::docker::settings::DockerSettings;
use raptor_machines::compute::no_secrets;
use raptor_machines::config::error::LayerSource;
use raptor_machines::needs::modules_of;
use raptor_model::Progress;
use raptor_planner::machines::keep::INNER_COMPUTE_TYPE;
use raptor_planner::machines::spawn::SpawnRequest;
use raptor_runtime::DockerImages;
use serde_json::Value;
use tokio::io::{empty, sink};
use tokio::time::timeout;

use crate::apps::images::{LocalImage, push_image};
use crate::configuration::open_driver;
use crate::connect::agent::Connection;
use crate::error::{CommandError, to_user_error};
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::machines::keep::makes_guests;
use crate::remote_program;
use crate::session::Session;

/// The timeout for copying the first machine's system into an image. An emulated virtual machine
/// needs several minutes to copy a gigabyte.
const COPY_TIMEOUT: Duration = Duration::from_secs(1_200);

/// The Docker image for the members that run as containers inside the first machine.
pub struct GuestImage {
    /// The image that the members run.
    name: String,
    /// The image that the members pull if they lack [`Self::name`].
    base: String,
    /// Whether a copy of the host's own system may serve as the image.
    may_copy_host: bool,
}

impl GuestImage {
    /// Determines the image from the configuration. `host` is the request for the first machine.
    pub async fn choose(
        session: &Session,
        ClusterSnapshot { config, modules, .. }: &ClusterSnapshot,
        host: &SpawnRequest,
    ) -> Result<Self, CommandError> {
        let settings = match config.compute_types.get(INNER_COMPUTE_TYPE) {
            Some(entry) => serde_json::from_value(Value::Object(entry.parameters.clone()))
                .map_err(|error| to_user_error(&error))?,
            None => DockerSettings::default(),
        };

        // Other modules may write secrets below /etc, and a worker may get this image later.
        let installed = modules_of(config, modules, &host.server_type);
        let is_bundled =
            installed.iter().all(|module| matches!(module.source, LayerSource::Bundled(_)));
        let mut may_copy_host =
            is_bundled && settings.image.is_none() && makes_guests(config, &host.compute_type);

        // A container is itself built from the configured base image, but a virtual machine is not.
        if may_copy_host && settings.base_image != DockerSettings::default().base_image {
            may_copy_host = open_driver(session, config, &host.compute_type, no_secrets())?
                .makes_containers()
                .await;
        }

        let (name, base) = settings.run_and_pull_images();
        Ok(Self { name, base, may_copy_host })
    }

    /// Makes the image available in the cluster, preferably by copying the system of `new_host`.
    /// Only a machine that this command has just created is copied, because an older one may
    /// contain its users' files.
    pub async fn make_available(
        &self,
        session: &Session,
        connection: &Connection,
        new_host: Option<&str>,
        progress: &dyn Progress,
    ) -> Result<(), CommandError> {
        if self.may_copy_host
            && let Some(host) = new_host
        {
            progress.stage(host, "copying its system into an image for the inner machines");
            match self.copy_from(connection, host).await {
                Ok(()) => {
                    progress.done(host, "the inner machines reuse its system and packages");
                    return Ok(());
                }
                Err(error) => {
                    progress.warn(&format!(
                        "cannot copy the system of {host}: {}",
                        error.on_one_line()
                    ));
                    progress.done(host, "the inner machines install their own packages");
                }
            }
        }
        self.send(session, connection, progress).await
    }

    async fn copy_from(&self, connection: &Connection, host: &str) -> Result<(), CommandError> {
        let argv = ["sh", "-c", include_str!("guest_image.sh"), "sh", &self.name]
            .map(str::to_owned)
            .to_vec();
        let mut errors = Vec::new();
        let copying = remote_program::run_without_terminal(
            &connection.client,
            host,
            argv,
            empty(),
            sink(),
            &mut errors,
        );

        let status = timeout(COPY_TIMEOUT, copying)
            .await
            .map_err(|_| CommandError::remote("it took too long"))??;
        if status != 0 {
            return Err(CommandError::remote(String::from_utf8_lossy(&errors).trim()));
        }
        Ok(())
    }

    /// Uploads the image from this host's Docker, unless the member can pull it from a registry.
    async fn send(
        &self,
        session: &Session,
        connection: &Connection,
        progress: &dyn Progress,
    ) -> Result<(), CommandError> {
        let request =
            PinImage { image: self.base.clone(), last: None, local: None, is_forwarded: false };
        if connection.client.call(&request).await.is_ok_and(|pinned| pinned.problem.is_none()) {
            return Ok(());
        }

        for reference in [&self.name, &self.base] {
            if let Ok(Some(image)) = DockerImages::new("docker").inspect_with_cli(reference).await {
                let local = LocalImage { reference: reference.clone(), image };
                return push_image(session, connection, &local, progress).await.map(drop);
            }
        }
        Ok(())
    }
}
