//! `raptor service certificates`

use clap::Args;
use raptor_agent::certificates::ROOT_SECRET;
use raptor_api::request::ListCertificates;
use raptor_api::{ApiClient, CertificateStatus, DocumentChange, WriteRequest};
use raptor_model::{FieldPath, SecretRecord, Timestamp};
use raptor_store::document::{CERTIFICATES, SECRETS};
use raptor_sys::clock::wall_clock;
use serde_json::json;

use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::{Table, print, print_json};

/// Options of `service certificates`.
#[derive(Debug, Args)]
pub struct CertificatesArguments {
    /// Order a new certificate for this host now, also after failed orders
    #[arg(long, value_name = "HOST")]
    pub renew: Option<String>,

    /// Print the root certificate of the cluster's own authority, which visitors must trust
    #[arg(long, conflicts_with = "renew")]
    pub root: bool,
}

/// Lists or renews the certificates.
pub(super) async fn run(
    globals: &GlobalOptions,
    client: &ApiClient,
    arguments: &CertificatesArguments,
) -> Result<ExitStatus, CliError> {
    if arguments.root {
        return print_root(client).await;
    }
    let certificates = client.call(&ListCertificates).await?;
    if let Some(host) = &arguments.renew {
        renew(globals, client, &certificates, host).await?;
    } else if globals.format.is_json() {
        print_json(&certificates)?;
    } else {
        print(&table(&certificates))?;
    }
    Ok(ExitStatus::DONE)
}

async fn print_root(client: &ApiClient) -> Result<ExitStatus, CliError> {
    let document = client.document().await?;
    let record = document.get(SECRETS).and_then(|secrets| secrets.get(ROOT_SECRET)).cloned();
    let record: Option<SecretRecord> = record.and_then(|it| serde_json::from_value(it).ok());
    let root = record.as_ref().and_then(|record| record.current()?.1.public.as_deref());
    let root = root.ok_or_else(|| {
        let error = CliError::user("the cluster has no certificate authority of its own");
        error.with_hint(
            "the first service with `x-ports: [HOST:PORT/https]` creates it, if certificates.issuer is \
             internal",
        )
    })?;
    print(root)?;
    Ok(ExitStatus::DONE)
}

async fn renew(
    globals: &GlobalOptions,
    client: &ApiClient,
    certificates: &[CertificateStatus],
    host: &str,
) -> Result<(), CliError> {
    if !certificates.iter().any(|certificate| certificate.host == host) {
        let hosts: Vec<&str> = certificates.iter().map(|known| known.host.as_str()).collect();
        let hint = match hosts.as_slice() {
            [] => "no service has `x-ports: [HOST:PORT/https]`".to_owned(),
            hosts => format!("published are {}", hosts.join(", ")),
        };
        let error = CliError::user(format!("no service is published as https://{host}"));
        return Err(error.with_hint(hint));
    }
    let record = FieldPath::root().join(CERTIFICATES).join(host);
    let set = |key: &str, value| DocumentChange::Set { path: record.join(key).to_string(), value };
    let changes = vec![set("replace_before", json!(wall_clock())), set("failures", json!(0))];
    client
        .write(&WriteRequest { note: format!("renew the certificate of {host}"), changes })
        .await?;
    globals.note(&format!(
        "{host} gets a new certificate; `raptor service certificates` shows when it has"
    ));
    Ok(())
}

fn table(certificates: &[CertificateStatus]) -> String {
    let mut table = Table::new(["Host", "Issuer", "Ends", "Renewed", "Note"]);
    let time = |time: Option<Timestamp>| time.map(|time| time.to_string()).unwrap_or_default();
    for certificate in certificates {
        table.push([
            certificate.host.clone(),
            certificate.issuer.clone(),
            time(certificate.expires_at),
            time(certificate.renews_at),
            certificate.problem().unwrap_or_default(),
        ]);
    }
    table.render()
}
