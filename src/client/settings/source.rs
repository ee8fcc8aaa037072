//! Reads the layers of the configuration.

use std::path::Path;

use raptor_api::ApiClient;
use raptor_machines::config::{LayerName, problem_wording};
use raptor_model::ClusterRecords;
use raptor_model::sections::{CLUSTER_SECTION, CONFIG_SECTION};
use serde_json::Value;

use crate::configuration::{self, pending_edits};
use crate::connect::agent::{self, Connection};
use crate::error::CommandError;
use crate::input_file::InputFile;
use crate::session::Session;

/// The sections of the document that loading the configuration needs.
pub(crate) const CONFIG_SECTIONS: [&str; 2] = [CLUSTER_SECTION, CONFIG_SECTION];

/// The place where the configuration is stored: the cluster's document, or this host's file if
/// there is no cluster.
pub struct ConfigSource {
    /// The connection to a member, or `None` if there is no cluster.
    pub(crate) connection: Option<Connection>,
    /// The [`CONFIG_SECTIONS`] of the document, or `None` if there is no cluster.
    pub(crate) document: Option<ClusterRecords>,
}

impl ConfigSource {
    /// Reads the configuration of the selected cluster, if there is one.
    ///
    /// # Errors
    ///
    /// Fails if there is a cluster, but no member responds.
    pub async fn open(session: &Session) -> Result<Self, CommandError> {
        // A login needs the SSH settings, so a broken file looks like an unreachable cluster.
        let connection = agent::open_if_any(session).await.map_err(|error| {
            configuration::load_merged_json(session, None).err().unwrap_or(error)
        })?;
        match connection {
            Some(connection) => Self::read(connection).await,
            None => Ok(Self { connection: None, document: None }),
        }
    }

    /// Like [`Self::open`], for a change that only members can act on.
    ///
    /// # Errors
    ///
    /// Also fails if there is no cluster.
    pub async fn open_requiring_cluster(session: &Session) -> Result<Self, CommandError> {
        Self::read(agent::open(session).await?).await
    }

    async fn read(connection: Connection) -> Result<Self, CommandError> {
        let document = connection.client.sections(&CONFIG_SECTIONS).await?;
        Ok(Self { connection: Some(connection), document: Some(document) })
    }

    /// Returns the client of the member that has responded.
    ///
    /// # Errors
    ///
    /// Fails if there is no cluster.
    pub fn client(&self) -> Result<ApiClient, CommandError> {
        let connection =
            self.connection.as_ref().ok_or(agent::error::ConnectError::NoCluster(None))?;
        Ok(connection.client.clone())
    }

    /// Returns the layer that changes are written to.
    pub(crate) fn writable_layer(&self, session: &Session) -> Result<Value, CommandError> {
        let name = if self.document.is_some() { LayerName::Document } else { LayerName::File };
        configuration::read_layer(session, name, self.document.as_ref())
    }
}

/// Returns one layer, or all layers merged if `layer` is `None`.
///
/// # Errors
///
/// Fails if a file is invalid, or if the cluster is needed and does not respond.
pub async fn read(session: &Session, layer: Option<LayerName>) -> Result<Value, CommandError> {
    let document = match layer {
        None | Some(LayerName::Document) => ConfigSource::open(session).await?.document,
        Some(_) => None,
    };
    match (layer, &document) {
        (Some(name), _) => configuration::read_layer(session, name, document.as_ref()),
        (None, Some(document)) => pending_edits::effective_config(session, document),
        (None, None) => configuration::load_merged_json(session, None),
    }
}

/// Returns the user's own settings without invalid values, so that any cluster accepts them.
///
/// # Errors
///
/// Fails like [`read`].
pub async fn export(session: &Session) -> Result<Value, CommandError> {
    let source = ConfigSource::open(session).await?;
    let Some(document) = &source.document else { return source.writable_layer(session) };

    let (layer, problems) = configuration::layer_without_invalid_values(session, document)?;
    for problem in &problems {
        session.note(&format!("corrected in the output: {}", problem_wording::to_text(problem)));
    }
    Ok(layer)
}

/// Validates `file`, or the user's own configuration file if `file` is `None`.
///
/// # Errors
///
/// Returns the problems of the file.
pub fn validate_file(session: &Session, file: Option<&Path>) -> Result<(), CommandError> {
    let Some(file) = file else { return configuration::load_merged_json(session, None).map(drop) };

    let file = InputFile::open(session, file)?;
    match configuration::check_file(session, file.path()) {
        Ok(_) => Ok(()),
        Err(error) if file.path().exists() => Err(error),
        Err(error) => Err(error
            .with_hint("without FILE, mutable_config.json in raptor's home directory is checked")),
    }
}

/// Returns whether `file` is this host's `mutable_config.json`.
pub fn is_mutable_config_file(session: &Session, file: &Path) -> bool {
    let own = session.mutable_config_path().canonicalize();
    own.is_ok_and(|own| file.canonicalize().is_ok_and(|file| file == own))
}
