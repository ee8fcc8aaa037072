//! Queries the configured compute types, and creates images of their machines.

use std::sync::Arc;

use raptor_machines::compute::{self, Catalog, ComputeError, Driver, SecretLookup};
use raptor_machines::config::trust::Setting;
use raptor_machines::config::{Config, Home, LoadedConfig, Modules};
use raptor_machines::executor::{
    ExecutorContext, ExecutorSettings, MachineExecutor, driver_settings,
};
use raptor_machines::ssh::SudoAuth;
use raptor_model::Progress;
use raptor_model::sections::{CLUSTER_SECTION, CONFIG_SECTION, SECRETS_SECTION};
use serde::Serialize;

use crate::configuration::{self, trust};
use crate::confirm::{confirm, confirmation_callback};
use crate::connect::agent;
use crate::error::{CommandError, check_known, to_user_error};
use crate::interrupt::Interrupt;
use crate::machines::needs;
use crate::secrets;
use crate::session::Session;

/// A configured compute type, as `compute ls` shows it.
#[derive(Debug, Serialize)]
pub struct ComputeTypeSummary {
    /// The name that `--compute-type` takes.
    pub name: String,
    /// The driver that creates the machines, such as `docker`.
    pub driver: String,
    /// The description from the configuration.
    pub description: String,
    /// Whether `spawn` uses this compute type if none is named.
    pub is_default: bool,
}

/// Returns the available compute types from the configuration, including the cluster's if there is
/// one.
///
/// # Errors
///
/// Fails if the cluster is unreachable or the configuration is invalid.
pub async fn list_configured(session: &Session) -> Result<Vec<ComputeTypeSummary>, CommandError> {
    let document = match agent::open_if_any(session).await? {
        Some(connection) => Some(connection.client.sections(&[CONFIG_SECTION]).await?),
        None => None,
    };
    let config = configuration::load_with_untrusted(session, document.as_ref())?.config;
    let usable = config.compute_types.iter().filter(|(_, compute_type)| compute_type.available);
    Ok(usable
        .map(|(name, compute_type)| ComputeTypeSummary {
            name: name.clone(),
            driver: compute_type.driver.clone(),
            description: compute_type.description.clone(),
            is_default: *name == config.default_compute_type,
        })
        .collect())
}

/// Checks whether a compute type, or the default one, can create machines. Returns its name, and
/// the driver's summary of the engine or account that it would use.
///
/// # Errors
///
/// Fails if the compute type is unknown, or if its driver is unable to create machines.
pub async fn check_available(
    session: &Session,
    compute_type: Option<String>,
) -> Result<(String, String), CommandError> {
    let driver = open_driver(session, compute_type).await?;
    let available = driver.check().await.map_err(|error| to_error(&error))?;
    Ok((driver.name().to_owned(), available.summary))
}

/// Returns the name of a compute type (or the default one), and its catalog if it has one.
///
/// # Errors
///
/// Fails if the compute type is unknown, or if its driver cannot fetch the catalog.
pub async fn catalog(
    session: &Session,
    compute_type: Option<String>,
) -> Result<(String, Option<Catalog>), CommandError> {
    let driver = open_driver(session, compute_type).await?;
    let catalog = driver.catalog().await.map_err(|error| to_error(&error))?;
    Ok((driver.name().to_owned(), catalog))
}

async fn open_driver(
    session: &Session,
    compute_type: Option<String>,
) -> Result<Box<dyn Driver>, CommandError> {
    let (LoadedConfig { config, .. }, secrets) =
        config_and_secrets(session, trust::is_for_drivers).await?;
    let name = compute_type.unwrap_or_else(|| config.default_compute_type.clone());
    let directory = Home::new(&session.home).new_machines_directory();
    let settings = driver_settings(&config, &name)?;
    session
        .infrastructure
        .open_driver(&name, &settings, &directory, secrets)
        .map_err(|error| to_error(&error))
}

/// Loads the configuration and the secrets of this home directory, combined with those of the
/// cluster if there is one.
async fn config_and_secrets(
    session: &Session,
    is_used: impl Fn(&Setting) -> bool,
) -> Result<(LoadedConfig, SecretLookup), CommandError> {
    let Some(connection) = agent::open_if_any(session).await? else {
        return Ok((configuration::load_trusted(session, None)?, compute::no_secrets()));
    };
    let document =
        connection.client.sections(&[CLUSTER_SECTION, CONFIG_SECTION, SECRETS_SECTION]).await?;
    let secrets = secrets::decryptor(session, &document, connection.status.cluster_id)?;
    Ok((trust::confirm_and_load_config(session, Some(&document), is_used).await?, secrets))
}

fn to_error(error: &ComputeError) -> CommandError {
    to_user_error(error).with_hint(error.hint())
}

/// A prepared build of a machine image that has the modules of a server type preinstalled.
pub struct ImageBuild {
    /// The compute type for which the image is built.
    pub compute_type: String,
    server_type: String,
    /// The name of the image to create.
    pub image: String,
    config: Config,
    modules: Modules,
    secrets: SecretLookup,
}

impl ImageBuild {
    /// Prepares an image build. The types default to those in the configuration, and the image name
    /// to `raptor-SERVER_TYPE`.
    ///
    /// # Errors
    ///
    /// Fails if a type is unknown, if the compute type does not support images, or if it cannot run
    /// the server type.
    pub async fn prepare(
        session: &Session,
        compute_type: Option<String>,
        server_type: Option<String>,
        image: Option<String>,
    ) -> Result<Self, CommandError> {
        let (LoadedConfig { config, modules, .. }, secrets) =
            config_and_secrets(session, trust::is_for_adding_machines).await?;
        let compute_type = compute_type.unwrap_or_else(|| config.default_compute_type.clone());
        let server_type = server_type.unwrap_or_else(|| config.default_server_type.clone());
        check_known("compute type", &compute_type, config.compute_types.keys())?;
        check_known("server type", &server_type, config.server_types.keys())?;
        let image = image.unwrap_or_else(|| format!("raptor-{server_type}"));

        let driver = configuration::open_driver(session, &config, &compute_type, secrets.clone())?;
        if !driver.has_images() {
            let error = CommandError::user(format!(
                "the compute type {compute_type} does not support images"
            ));
            return Err(error.with_hint("choose a Docker compute type with --compute-type"));
        }
        needs::check_types_fit(
            session,
            &config,
            &modules,
            compute_type.as_str(),
            server_type.as_str(),
        )
        .await?;
        Ok(Self { compute_type, server_type, image, config, modules, secrets })
    }

    /// Creates a temporary machine, provisions it, and saves it as the image.
    ///
    /// # Errors
    ///
    /// Fails if the user declines or interrupts, or if creating, provisioning or saving the machine
    /// fails.
    pub async fn perform(
        self,
        session: &Session,
        progress: Arc<dyn Progress>,
        interrupt: Interrupt,
    ) -> Result<(), CommandError> {
        let Self { compute_type, server_type, image, config, modules, secrets } = self;
        let executor = executor(session, config, modules, secrets, progress, interrupt);
        needs::confirm_nesting_privileges(session, &executor, &compute_type, &server_type).await?;

        let client = agent::open_if_any(session).await?.map(|connection| connection.client);
        Box::pin(executor.create_image(&compute_type, &server_type, &image, client.as_ref()))
            .await?;
        Ok(())
    }
}

/// Destroys the machines that interrupted image builds left, after a confirmation. Returns how many
/// there were. With `--dry-run`, it only counts them.
pub(crate) async fn destroy_leftover_builders(
    session: &Session,
    progress: Arc<dyn Progress>,
    interrupt: Interrupt,
) -> Result<usize, CommandError> {
    if !Home::new(&session.home).temporary_machines_directory().exists() {
        return Ok(0);
    }
    let (LoadedConfig { config, modules, .. }, secrets) =
        config_and_secrets(session, trust::is_for_drivers).await?;
    let executor = executor(session, config, modules, secrets, progress, interrupt);
    let count = executor.count_leftovers();
    if session.dry_run || count == 0 {
        return Ok(count);
    }
    confirm(session, &format!("destroy {count} machines left by interrupted image builds")).await?;
    Ok(executor.destroy_leftovers().await?)
}

fn executor(
    session: &Session,
    config: Config,
    modules: Modules,
    secrets: SecretLookup,
    progress: Arc<dyn Progress>,
    interrupt: Interrupt,
) -> MachineExecutor {
    MachineExecutor::new(ExecutorContext {
        infrastructure: Arc::clone(&session.infrastructure),
        home: Home::new(&session.home),
        cluster: config.cluster.name.clone(),
        config,
        modules,
        secrets,
        settings: ExecutorSettings {
            max_parallel: 1,
            identity_file: None,
            sudo: SudoAuth::default(),
            force: false,
            confirm: confirmation_callback(session),
            member: None,
        },
        progress,
        interrupt: interrupt.into_watch(),
    })
}
