//! Creates images of provisioned machines, and removes what interrupted runs left.

use std::path::PathBuf;
use std::sync::Arc;

use raptor_machines::compute::SecretLookup;
use raptor_machines::config::{Config, Home, LoadedConfig, Modules};
use raptor_machines::executor::{ExecutorContext, ExecutorSettings, MachineExecutor};
use raptor_model::Progress;
use raptor_sys::files::OWN_PROGRAM;

use crate::cli::configuration;
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::confirm::confirm;
use crate::cli::operations::{check_known, compute_type_summary};

/// The image to create. Missing values come from the configuration.
pub struct ImageRequest {
    pub compute_type: Option<String>,
    pub server_type: Option<String>,
    /// Name of the image.
    pub image: Option<String>,
}

/// Creates an image. Returns the compute type and the name of the image.
///
/// # Errors
/// A step failed.
pub async fn create_image(
    globals: &GlobalOptions,
    request: ImageRequest,
    progress: Arc<dyn Progress>,
    interrupt: Interrupt,
) -> Result<(String, String), CliError> {
    let (LoadedConfig { config, modules, .. }, secrets) =
        compute_type_summary::cluster(globals).await?;
    let compute_type = request.compute_type.unwrap_or_else(|| config.default_compute_type.clone());
    let server_type = request.server_type.unwrap_or_else(|| config.default_server_type.clone());
    check_known("compute type", &compute_type, config.compute_types.keys())?;
    check_known("server type", &server_type, config.server_types.keys())?;
    let image = request.image.unwrap_or_else(|| format!("raptor-{server_type}"));
    let driver = configuration::open_driver(globals, &config, &compute_type, secrets.clone())?;
    if !driver.has_images() {
        let error =
            CliError::user(format!("the compute type {compute_type} does not support images"));
        return Err(error.with_hint("choose a Docker compute type with --compute-type"));
    }
    if globals.dry_run {
        return Ok((compute_type, image));
    }
    let loaded = (config, modules);
    let executor = executor(globals, loaded, secrets, progress, interrupt);
    let created = Box::pin(executor.create_image(&compute_type, &server_type, &image));
    created.await?;
    Ok((compute_type, image))
}

/// Destroys the machines that interrupted image builds left, after a confirmation. Returns how many
/// there were. With `--dry-run`, it only counts them.
///
/// # Errors
/// A machine could not be destroyed.
pub async fn destroy_leftovers(
    globals: &GlobalOptions,
    progress: Arc<dyn Progress>,
    interrupt: Interrupt,
) -> Result<usize, CliError> {
    if !Home::new(&globals.home).temporary_machines_folder().exists() {
        return Ok(0);
    }
    let (LoadedConfig { config, modules, .. }, secrets) =
        compute_type_summary::cluster(globals).await?;
    let executor = executor(globals, (config, modules), secrets, progress, interrupt);
    let count = executor.count_leftovers();
    if globals.dry_run || count == 0 {
        return Ok(count);
    }
    confirm(globals, &format!("destroy {count} machines left by interrupted image builds")).await?;
    Ok(executor.destroy_leftovers().await?)
}

fn executor(
    globals: &GlobalOptions,
    (config, modules): (Config, Modules),
    secrets: SecretLookup,
    progress: Arc<dyn Progress>,
    interrupt: Interrupt,
) -> MachineExecutor {
    MachineExecutor::new(ExecutorContext {
        home: Home::new(&globals.home),
        cluster: config.cluster.name.clone(),
        config,
        modules,
        secrets,
        settings: ExecutorSettings {
            concurrent: 1,
            identity_file: None,
            sudo_password: None,
            force: false,
            binary: PathBuf::from(OWN_PROGRAM),
            member: None,
        },
        progress,
        interrupt: interrupt.into_watch(),
    })
}
