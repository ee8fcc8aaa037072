//! Queries the configured compute types. Creates nothing.

use raptor_machines::compute::catalog::Catalog;
use raptor_machines::compute::error::ComputeError;
use raptor_machines::compute::{self, Driver, SecretLookup};
use raptor_machines::config::{Home, LoadedConfig};
use raptor_machines::executor::driver_settings;

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::user;
use crate::cli::{configuration, secret_decryption};

/// A configured compute type.
pub struct ComputeTypeSummary {
    pub name: String,
    /// Name of its driver.
    pub driver: String,
    /// Description for people.
    pub description: String,
    /// True if `spawn` uses it by default.
    pub is_default: bool,
}

/// All configured compute types, by name.
///
/// # Errors
/// The configuration is invalid.
pub async fn configured(globals: &GlobalOptions) -> Result<Vec<ComputeTypeSummary>, CliError> {
    let (LoadedConfig { config, .. }, _) = cluster(globals).await?;
    let usable = config.compute_types.iter().filter(|(_, it)| it.available);
    Ok(usable
        .map(|(name, compute_type)| ComputeTypeSummary {
            name: name.clone(),
            driver: compute_type.driver.clone(),
            description: compute_type.description.clone(),
            is_default: *name == config.default_compute_type,
        })
        .collect())
}

/// Checks whether a compute type, or the default one, can create machines. Returns its name, and a
/// summary of what would create them.
///
/// # Errors
/// The reason why it cannot.
pub async fn check_available(
    globals: &GlobalOptions,
    compute_type: Option<String>,
) -> Result<(String, String), CliError> {
    let driver = open(globals, compute_type).await?;
    let available = driver.check().await.map_err(|error| to_error(&error))?;
    Ok((driver.name().to_owned(), available.summary))
}

/// The name of a compute type, and its catalog if it has one.
///
/// # Errors
/// It cannot be queried.
pub async fn catalog(
    globals: &GlobalOptions,
    compute_type: Option<String>,
) -> Result<(String, Option<Catalog>), CliError> {
    let driver = open(globals, compute_type).await?;
    let catalog = driver.catalog().await.map_err(|error| to_error(&error))?;
    Ok((driver.name().to_owned(), catalog))
}

async fn open(
    globals: &GlobalOptions,
    compute_type: Option<String>,
) -> Result<Box<dyn Driver>, CliError> {
    let (LoadedConfig { config, .. }, secrets) = cluster(globals).await?;
    let name = compute_type.unwrap_or_else(|| config.default_compute_type.clone());
    let folder = Home::new(&globals.home).machines_folder();
    let settings = driver_settings(&config, &name)?;
    compute::open_with(&name, &settings, &folder, secrets).map_err(|error| to_error(&error))
}

/// The configuration and the secrets: those of the cluster, if there is one, and those of this home.
pub(super) async fn cluster(
    globals: &GlobalOptions,
) -> Result<(LoadedConfig, SecretLookup), CliError> {
    let Some(connection) = agent::open_if_any(globals).await? else {
        return Ok((configuration::loaded(globals, None)?, compute::no_secrets()));
    };
    let document = connection.client.document().await?;
    let secrets = secret_decryption::open(globals, &document, connection.status.cluster_id)?;
    Ok((configuration::loaded(globals, Some(&document))?, secrets))
}

fn to_error(error: &ComputeError) -> CliError {
    user(error).with_hint(error.hint())
}
