//! `raptor compute`

use clap::{Args, Subcommand};
use raptor_machines::compute::catalog::Catalog;
use raptor_machines::compute::{CatalogEntry, MachineSize};
use serde_json::json;

use crate::cli::commands::compute::conformance::ConformanceArguments;
use crate::cli::commands::compute::image::ImageArguments;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations;
use crate::cli::output::{Table, print, print_json};

mod conformance;
mod image;
mod plugins;

/// List, check and test what creates machines: compute types and their drivers
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor compute ls
  raptor compute check docker
  raptor compute catalog hetzner
  raptor compute image --compute-type docker --server-type consul")]
pub enum ComputeCommand {
    /// List the configured compute types and the installed driver plug-ins
    ///
    /// A driver plug-in is a program called raptor-driver-NAME in the folder `drivers` of raptor's home
    /// folder or in PATH.
    #[command(after_long_help = "Examples:
  raptor compute ls")]
    Ls,
    /// Check whether a compute type can create machines
    #[command(after_long_help = "Examples:
  raptor compute check
  raptor compute check docker")]
    Check(ComputeTypeArguments),
    /// Show the sizes, regions and images that a compute type offers
    #[command(after_long_help = "Examples:
  raptor compute catalog hetzner
  raptor compute catalog digitalocean -o json")]
    Catalog(ComputeTypeArguments),
    /// Test whether a driver plug-in does what raptor expects
    ///
    /// This creates and destroys machines, which costs money where machines are rented. raptor says how many
    /// and asks first.
    #[command(after_long_help = "Examples:
  raptor compute conformance ./raptor-driver-mine
  raptor compute conformance mine --settings mine.json --secret token=/root/mine.token")]
    Conformance(ConformanceArguments),
    /// Create an image of a provisioned machine, so that later machines start faster
    ///
    /// raptor creates a machine, provisions it, removes its keys, logins and membership, saves an image, and
    /// destroys the machine. This works for Docker only.
    #[command(after_long_help = "Examples:
  raptor compute image --compute-type docker --server-type consul
  raptor config set compute_types.docker.image '\"raptor-consul\"'
  raptor spawn --compute-type docker --server-type consul --count 3")]
    Image(ImageArguments),
}

/// The compute type of a command.
#[derive(Debug, Args)]
pub struct ComputeTypeArguments {
    /// Compute type [default: default_compute_type]
    #[arg(value_name = "TYPE")]
    pub compute_type: Option<String>,
}

/// Runs one of the commands.
///
/// # Errors
/// The compute type does not exist, does not answer or cannot do it.
pub async fn run(
    globals: &GlobalOptions,
    command: ComputeCommand,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    match command {
        ComputeCommand::Ls => list(globals).await,
        ComputeCommand::Check(arguments) => check(globals, arguments.compute_type).await,
        ComputeCommand::Catalog(arguments) => catalog(globals, arguments.compute_type).await,
        ComputeCommand::Conformance(arguments) => conformance::run(globals, arguments).await,
        ComputeCommand::Image(arguments) => image::run(globals, arguments, interrupt).await,
    }
}

async fn list(globals: &GlobalOptions) -> Result<ExitStatus, CliError> {
    let compute_types = operations::compute_type_summary::configured(globals).await?;
    let plugins = plugins::installed(globals).await;
    if globals.format.is_json() {
        let compute_types: Vec<_> = compute_types
            .iter()
            .map(|it| {
                json!({
                    "name": it.name,
                    "driver": it.driver,
                    "is_default": it.is_default,
                    "description": it.description,
                })
            })
            .collect();
        print_json(&json!({"compute_types": compute_types, "plugins": plugins}))?;
        return Ok(ExitStatus::DONE);
    }
    let mut table = Table::new(["NAME", "DRIVER", "DEFAULT", "DESCRIPTION"]);
    for it in compute_types {
        let mark = if it.is_default { "yes" } else { "" };
        table.push([it.name, it.driver, mark.to_owned(), it.description]);
    }
    print(&table.render())?;
    if !plugins.is_empty() {
        print(&format!("\n{}", plugins::render(plugins)))?;
    }
    Ok(ExitStatus::DONE)
}

/// Prints whether a driver can create machines.
///
/// # Errors
/// The reason why it cannot.
pub async fn check(
    globals: &GlobalOptions,
    compute_type: Option<String>,
) -> Result<ExitStatus, CliError> {
    let (name, summary) =
        operations::compute_type_summary::check_available(globals, compute_type).await?;
    if globals.format.is_json() {
        print_json(&json!({"compute_type": name, "available": true, "summary": summary}))?;
    } else {
        print(&format!("{name}: {summary}\n"))?;
    }
    Ok(ExitStatus::DONE)
}

async fn catalog(
    globals: &GlobalOptions,
    compute_type: Option<String>,
) -> Result<ExitStatus, CliError> {
    let (name, catalog) = operations::compute_type_summary::catalog(globals, compute_type).await?;
    if globals.format.is_json() {
        print_json(&json!({"compute_type": name, "catalog": catalog}))?;
        return Ok(ExitStatus::DONE);
    }
    match catalog {
        Some(catalog) => print(&render(&catalog))?,
        None => print(&format!("{name} has no sizes, regions or images to choose from\n"))?,
    }
    Ok(ExitStatus::DONE)
}

fn render(catalog: &Catalog) -> String {
    let mut sizes = Table::new(["SIZE", "PROCESSORS", "MEMORY MB", "DISK GB", "PER MONTH"]);
    for size in &catalog.sizes {
        let MachineSize { name, processors, memory_mb, disk_gb, price } = size;
        let price = price.as_ref();
        let price = price.map(|price| format!("{:.2} {}", price.monthly, price.currency));
        let numbers = [processors, memory_mb, disk_gb].map(ToString::to_string);
        let [processors, memory, disk] = numbers;
        sizes.push([name.clone(), processors, memory, disk, price.unwrap_or_default()]);
    }
    let offers = |heading: &str, offers: &[CatalogEntry]| {
        let mut table = Table::new([heading, "DESCRIPTION"]);
        for offer in offers {
            table.push([offer.name.clone(), offer.description.clone()]);
        }
        table.render()
    };
    let (regions, images) = (offers("REGION", &catalog.regions), offers("IMAGE", &catalog.images));
    format!("{regions}\n{images}\n{}", sizes.render())
}

#[cfg(test)]
mod tests {
    use raptor_machines::compute::catalog::Price;

    use super::*;

    #[test]
    fn catalog_shows_the_price_of_a_size_if_it_is_known() {
        let size = |name: &str, monthly: Option<f64>| MachineSize {
            name: name.to_owned(),
            processors: 2,
            memory_mb: 4096,
            disk_gb: 40,
            price: monthly.map(|monthly| Price { monthly, currency: "EUR".to_owned() }),
        };
        let sizes = vec![size("free", None), size("small", Some(3.29))];
        let text = render(&Catalog { sizes, ..Catalog::default() }.sorted());
        assert!(text.contains("small  2           4096       40       3.29 EUR\n"), "{text}");
        assert!(text.contains("free   2           4096       40       -\n"), "{text}");
    }
}
