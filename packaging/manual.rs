//! Writes raptor's man pages and shell completions: `cargo run --example manual -- DIR`.
//!
//! This is an example instead of a subcommand, so that the binary does not contain `clap_mangen`.

use std::error::Error;
use std::fs;
use std::path::PathBuf;

use clap::CommandFactory;
use clap_complete::Shell;
use raptor::cli::arguments::Arguments;

fn main() -> Result<(), Box<dyn Error>> {
    let directory = std::env::args_os().nth(1).map(PathBuf::from).ok_or("usage: manual DIR")?;
    fs::create_dir_all(&directory)?;
    clap_mangen::generate_to(Arguments::command(), &directory)?;
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        clap_complete::generate_to(shell, &mut Arguments::command(), "raptor", &directory)?;
    }
    Ok(())
}
