//! `raptor compute`: compute types, their driver plug-ins and their images.

mod conformance;

use clap::{Args, Subcommand};
use raptor_client::error::CommandError;
use raptor_client::interrupt::Interrupt;
use raptor_client::machines::compute_types::{self, ComputeTypeSummary, ImageBuild};
use raptor_client::machines::plugins::{PluginStatus, installed_plugins};
use raptor_machines::compute::{Catalog, CatalogEntry, MachineSize};
use raptor_model::shell::quote_for_hint;
use serde::Serialize;

use crate::cli::commands::compute::conformance::ConformanceArguments;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, Table};

/// Manage compute types, which create machines
///
/// A compute type is a named way to get machines, such as `docker`, `vagrant` or `hetzner`. Each
/// compute type uses a driver, which is either built in or a plug-in.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor compute ls                 List the compute types
  raptor compute check docker       Check whether Docker can create machines
  raptor compute catalog hetzner    Show Hetzner's server sizes, regions and images")]
pub enum ComputeCommand {
    /// List the configured compute types and the installed driver plug-ins
    ///
    /// A driver plug-in is an executable named `raptor-driver-NAME`. raptor looks for plug-ins in
    /// the `drivers` directory of its home directory, and in `PATH`.
    #[command(after_long_help = "Examples:
  raptor compute ls")]
    Ls,
    /// Check whether a compute type can create machines
    #[command(after_long_help = "Examples:
  raptor compute check           Check the default compute type
  raptor compute check docker    Check the compute type `docker`")]
    Check(ComputeTypeArguments),
    /// Show the machine sizes, regions and images that a compute type offers
    #[command(after_long_help = "Examples:
  raptor compute catalog hetzner
  raptor compute catalog digitalocean -o json")]
    Catalog(ComputeTypeArguments),
    /// Run the conformance tests against a driver plug-in
    ///
    /// The tests create and destroy machines, which costs money at a cloud provider. raptor shows
    /// the number of machines and asks for confirmation first.
    #[command(
        hide = true,
        after_long_help = "Examples:
  raptor compute conformance ./raptor-driver-mine
  raptor compute conformance mine --settings mine.json --secret token=/root/mine.token"
    )]
    Conformance(ConformanceArguments),
    /// Build a machine image, so that new machines start faster
    ///
    /// raptor creates a machine, provisions it, and removes its keys, logins and cluster
    /// membership. It then saves the machine as an image and destroys the machine. Only the Docker
    /// driver supports images.
    #[command(after_long_help = "Examples:
  # Build an image, make it the default, and create machines from it
  raptor compute image --compute-type docker --server-type consul
  raptor config set compute_types.docker.image raptor-consul
  raptor spawn --compute-type docker --server-type consul --count 3")]
    Image(ImageArguments),
}

/// The argument that selects a compute type.
#[derive(Debug, Args)]
pub struct ComputeTypeArguments {
    /// Name of the compute type [default: the setting `default_compute_type`]
    #[arg(value_name = "TYPE")]
    pub compute_type: Option<String>,
}

pub async fn run(
    globals: &GlobalOptions,
    command: ComputeCommand,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    match command {
        ComputeCommand::Ls => {
            let compute_types = compute_types::list_configured(globals).await?;
            Ok(ComputeTypes { compute_types, plugins: installed_plugins(globals).await }.into())
        }
        ComputeCommand::Check(arguments) => check(globals, arguments.compute_type).await,
        ComputeCommand::Catalog(arguments) => {
            let (compute_type, catalog) =
                compute_types::catalog(globals, arguments.compute_type).await?;
            Ok(CatalogReport { compute_type, catalog }.into())
        }
        ComputeCommand::Conformance(arguments) => conformance::run(globals, &arguments),
        ComputeCommand::Image(arguments) => create_image(globals, arguments, interrupt).await,
    }
}

#[derive(Debug, Serialize)]
struct ComputeTypes {
    compute_types: Vec<ComputeTypeSummary>,
    plugins: Vec<PluginStatus>,
}

impl Report for ComputeTypes {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["NAME", "DRIVER", "DEFAULT", "DESCRIPTION"]);
        for ComputeTypeSummary { name, driver, description, is_default } in &self.compute_types {
            table.push([name.as_str(), driver, if *is_default { "yes" } else { "" }, description]);
        }
        text.push(table.render());
        if !self.plugins.is_empty() {
            text.push(format!("\n{}", plugin_table(&self.plugins)));
        }
    }
}

#[derive(Debug, Serialize)]
struct Availability {
    available: bool,
    compute_type: String,
    summary: String,
}

impl Report for Availability {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("{}: {}", self.compute_type, self.summary));
    }
}

/// Checks that a compute type can create machines, and fails with the reason if it cannot.
async fn check(globals: &GlobalOptions, compute_type: Option<String>) -> CommandResult<'_> {
    let (compute_type, summary) = compute_types::check_available(globals, compute_type).await?;
    Ok(Availability { available: true, compute_type, summary }.into())
}

#[derive(Debug, Serialize)]
struct CatalogReport {
    compute_type: String,
    catalog: Option<Catalog>,
}

impl Report for CatalogReport {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
        match &self.catalog {
            Some(catalog) => text.push(render(catalog)),
            None => text.line(format!(
                "{} has no sizes, regions or images to choose from",
                self.compute_type
            )),
        }
    }
}

fn render(catalog: &Catalog) -> String {
    let mut sizes = Table::new(["SIZE", "PROCESSORS", "MEMORY MB", "DISK GB", "PER MONTH"]);
    for size in &catalog.sizes {
        let MachineSize { name, processors, memory_mb, disk_gb, price } = size;
        let price = price.as_ref();
        let price = price.map(|price| format!("{:.2} {}", price.monthly, price.currency));
        let numbers = [processors, memory_mb, disk_gb].map(ToString::to_string);
        let [cpus, memory, disk] = numbers;
        sizes.push([name.clone(), cpus, memory, disk, price.unwrap_or_default()]);
    }
    let offers = |heading: &str, offers: &[CatalogEntry]| {
        let mut table = Table::new([heading, "DESCRIPTION"]);
        for offer in offers {
            table.push([offer.name.clone(), offer.description.clone()]);
        }
        table.render()
    };

    let regions = offers("REGION", &catalog.regions);
    let images = offers("IMAGE", &catalog.images);
    format!("{regions}\n{images}\n{}", sizes.render())
}

fn plugin_table(plugins: &[PluginStatus]) -> String {
    let mut table = Table::new(["PLUG-IN", "VERSION", "PATH", "DESCRIPTION"]);
    for plugin in plugins {
        let description = match &plugin.problem {
            Some(problem) => format!("does not work: {problem}"),
            None => plugin.description.clone(),
        };
        table.push([
            &plugin.name,
            &plugin.version,
            &plugin.path.display().to_string(),
            &description,
        ]);
    }
    table.render()
}

#[derive(Debug, Args)]
pub struct ImageArguments {
    /// Compute type to build the image with [default: the setting `default_compute_type`]
    #[arg(long, value_name = "TYPE")]
    compute_type: Option<String>,

    /// Server type that defines the software in the image
    /// [default: the setting `default_server_type`]
    #[arg(long, value_name = "TYPE")]
    server_type: Option<String>,

    /// Name of the image [default: `raptor-SERVER_TYPE`]
    #[arg(long, value_name = "NAME")]
    image: Option<String>,
}

pub async fn create_image(
    globals: &GlobalOptions,
    arguments: ImageArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let is_valid = |image: &String| {
        image.starts_with(|first: char| first.is_ascii_alphanumeric())
            && image.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte))
    };
    if let Some(image) = &arguments.image
        && !is_valid(image)
    {
        return Err(CommandError::usage(format!("{image:?} is not a valid image name")));
    }

    let ImageArguments { compute_type, server_type, image } = arguments;
    let build = ImageBuild::prepare(globals, compute_type, server_type, image).await?;
    let plan = MachineImage {
        compute_type: build.compute_type.clone(),
        image: build.image.clone(),
        is_created: false,
    };
    Ok(Outcome::change(plan.clone(), async move {
        build.perform(globals, globals.ui.progress(), interrupt).await?;
        Ok(MachineImage { is_created: true, ..plan }.into())
    }))
}

#[derive(Debug, Clone, Serialize)]
struct MachineImage {
    compute_type: String,
    image: String,
    #[serde(skip)]
    is_created: bool,
}

impl Report for MachineImage {
    fn text(&self, text: &mut ReportText) {
        let Self { compute_type, image, is_created } = self;
        if !is_created {
            return text.line(format!("create the image {image} from a {compute_type} machine"));
        }
        text.line(image);
        text.note(format!(
            "to use the image: raptor config set compute_types.{compute_type}.image {}",
            quote_for_hint(image)
        ));
    }
}

#[cfg(test)]
mod tests {
    use raptor_machines::compute::Price;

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
