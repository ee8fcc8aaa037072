//! `raptor compute image`

use clap::Args;
use serde_json::json;

use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::ImageRequest;
use crate::cli::operations::image::create_image;
use crate::cli::output::progress::progress;
use crate::cli::output::{print, print_json};

/// The image to create.
#[derive(Debug, Args)]
pub struct ImageArguments {
    /// Compute type [default: default_compute_type]
    #[arg(long, value_name = "TYPE")]
    compute_type: Option<String>,

    /// Server type [default: default_server_type]
    #[arg(long, value_name = "TYPE")]
    server_type: Option<String>,

    /// Name of the image [default: raptor-SERVER_TYPE]
    #[arg(long, value_name = "NAME")]
    image: Option<String>,
}

/// Runs the command.
///
/// # Errors
/// A step failed.
pub async fn run(
    globals: &GlobalOptions,
    arguments: ImageArguments,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    let is_valid = |image: &String| {
        image.starts_with(|first: char| first.is_ascii_alphanumeric())
            && image.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte))
    };
    if let Some(image) = arguments.image.as_ref().filter(|image| !is_valid(image)) {
        return Err(CliError::usage(format!("{image:?} is not a valid image name")));
    }
    let ImageArguments { compute_type, server_type, image } = arguments;
    let request = ImageRequest { compute_type, server_type, image };
    let (compute_type, image) =
        create_image(globals, request, progress(globals), interrupt).await?;
    let value = json!({"compute_type": compute_type, "image": image});
    if globals.dry_run {
        let text = format!("create the image {image} from a {compute_type} machine\n");
        globals.print_plan(&text, &value)?;
    } else if globals.format.is_json() {
        print_json(&value)?;
    } else {
        print(&format!("{image}\n"))?;
        globals.note(&format!(
            "to use the image: raptor config set compute_types.{compute_type}.image '\"{image}\"'"
        ));
    }
    Ok(ExitStatus::DONE)
}
