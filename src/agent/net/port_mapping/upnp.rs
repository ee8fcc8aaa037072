//! Port mappings by `UPnP`. Every request blocks, so it runs in a thread of its own. In a thread of the
//! runtime, a router that does not answer would delay the end of the agent.

use std::net::{Ipv4Addr, SocketAddr};
use std::thread;
use std::time::Duration;

use igd_next::{AddPortError, Gateway, PortMappingProtocol, SearchOptions, search_gateway};
use tokio::sync::oneshot;

use crate::net::port_mapping::DefaultGateway;

const SEARCH_TIME: Duration = Duration::from_secs(3);

/// Address for searches (`UPnP` Device Architecture 1.0, 1.2.2), and the port at which a router also answers
/// a search that is sent to it alone.
const SEARCH_GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 255, 250);
const SEARCH_PORT: u16 = 1_900;

/// The name of the mapping in the router's settings.
const DESCRIPTION: &str = "raptor";

/// Number of other ports to try if the port is taken, and the distance between them.
const OTHERS: u16 = 3;
const STRIDE: u16 = 1_009;

#[derive(Debug, Clone)]
pub(super) struct UpnpGateway(Gateway);

impl UpnpGateway {
    /// Checks whether the router supports `UPnP`.
    pub(super) async fn find(route: DefaultGateway) -> Result<Self, String> {
        in_thread(move || {
            let gateway = search(route, SEARCH_GROUP)?;
            if gateway.addr.ip() == route.router {
                return Ok(Self(gateway));
            }
            // Another device was faster.
            let gateway = search(route, route.router)?;
            let is_router = gateway.addr.ip() == route.router;
            is_router.then_some(Self(gateway)).ok_or_else(|| "it does not answer".to_owned())
        })
        .await
    }

    /// Maps the external port `outer` to `inner` for a number of seconds. It tries other ports if that one is
    /// taken. Returns the external address and port.
    pub(super) async fn hold(
        &self,
        inner: SocketAddr,
        outer: u16,
        seconds: u32,
    ) -> Result<SocketAddr, String> {
        let Self(gateway) = self.clone();
        in_thread(move || {
            let mut refusal = String::new();
            for step in 0..=OTHERS {
                let port = outer.wrapping_add(step * STRIDE).max(1_024);
                match add(&gateway, port, inner, seconds) {
                    Ok(()) => {
                        let address =
                            gateway.get_external_ip().map_err(|error| error.to_string())?;
                        return Ok(SocketAddr::new(address, port));
                    }
                    Err(error @ AddPortError::PortInUse) => refusal = error.to_string(),
                    Err(error) => return Err(error.to_string()),
                }
            }
            Err(refusal)
        })
        .await
    }

    /// Deletes a mapping.
    pub(super) async fn release(self, outer: u16) -> Result<(), String> {
        let delete = move || self.0.remove_port(PortMappingProtocol::UDP, outer);
        in_thread(move || delete().map_err(|error| error.to_string())).await
    }
}

fn search(route: DefaultGateway, target: Ipv4Addr) -> Result<Gateway, String> {
    let mut options = SearchOptions::default();
    options.bind_addr = (route.client, 0).into();
    options.broadcast_address = (target, SEARCH_PORT).into();
    options.timeout = Some(SEARCH_TIME);
    search_gateway(options).map_err(|error| error.to_string())
}

/// Some routers only accept mappings without an end. It is deleted when the agent stops.
fn add(gateway: &Gateway, port: u16, inner: SocketAddr, seconds: u32) -> Result<(), AddPortError> {
    let add =
        |seconds| gateway.add_port(PortMappingProtocol::UDP, port, inner, seconds, DESCRIPTION);
    match add(seconds) {
        Err(AddPortError::OnlyPermanentLeasesSupported) => add(0),
        outcome => outcome,
    }
}

async fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let (sender, receiver) = oneshot::channel();
    let thread = thread::Builder::new().name("upnp".to_owned());
    // The receiver is only gone when the agent stops.
    let started = thread.spawn(move || drop(sender.send(work())));
    started.map_err(|error| error.to_string())?;
    receiver.await.unwrap_or_else(|_| Err("its answer is not valid".to_owned()))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::TcpListener;

    use super::*;

    const SERVICE: &str = "urn:schemas-upnp-org:service:WANIPConnection:1";

    fn value(request: &str, name: &str) -> String {
        let rest = request.split_once(&format!("<{name}>")).unwrap().1;
        rest.split_once('<').unwrap().0.to_owned()
    }

    /// The answer of a router that grants only mappings without an end, and has given away port 7000.
    fn answer(request: &str) -> (u16, String) {
        if request.contains("GetExternalIPAddress") {
            let address = "<NewExternalIPAddress>203.0.113.7</NewExternalIPAddress>";
            let name = "GetExternalIPAddressResponse";
            return (200, format!("<u:{name} xmlns:u=\"{SERVICE}\">{address}</u:{name}>"));
        }
        let fault = |code: u16| {
            let error =
                format!("<errorCode>{code}</errorCode><errorDescription>x</errorDescription>");
            let detail = format!("<detail><UPnPError>{error}</UPnPError></detail>");
            (500, format!("<s:Fault>{detail}</s:Fault>"))
        };
        match (
            value(request, "NewExternalPort").as_str(),
            value(request, "NewLeaseDuration").as_str(),
        ) {
            ("7000", _) => fault(718),
            (_, "0") => (200, format!("<u:AddPortMappingResponse xmlns:u=\"{SERVICE}\"/>")),
            _ => fault(725),
        }
    }

    fn serve(listener: &TcpListener) {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let mut length = 0;
            loop {
                let mut line = String::new();
                stream.read_line(&mut line).unwrap();
                let line = line.trim().to_ascii_lowercase();
                if let Some(text) = line.strip_prefix("content-length:") {
                    length = text.trim().parse().unwrap();
                }
                if line.is_empty() {
                    break;
                }
            }
            let mut request = vec![0; length];
            stream.read_exact(&mut request).unwrap();
            let (status, body) = answer(&String::from_utf8(request).unwrap());
            let soap = "http://schemas.xmlsoap.org/soap/envelope/";
            let body =
                format!("<s:Envelope xmlns:s=\"{soap}\"><s:Body>{body}</s:Body></s:Envelope>");
            let head = format!("HTTP/1.1 {status} x\r\nContent-Length: {}\r\n", body.len());
            write!(stream.get_mut(), "{head}Connection: close\r\n\r\n{body}").unwrap();
        }
    }

    #[tokio::test]
    async fn permanent_mapping_of_another_port_is_accepted_if_the_router_grants_no_other() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        thread::spawn(move || serve(&listener));
        let arguments = ["NewExternalPort", "NewProtocol", "NewLeaseDuration"].map(str::to_owned);
        let gateway = UpnpGateway(Gateway {
            addr,
            root_url: "/".to_owned(),
            control_url: "/control".to_owned(),
            control_schema_url: "/schema".to_owned(),
            control_schema: HashMap::from([("AddPortMapping".to_owned(), arguments.into())]),
            service_type: SERVICE.to_owned(),
        });
        let inner = "192.168.1.2:7000".parse().unwrap();
        let endpoint = gateway.hold(inner, 7_000, 600).await.unwrap();
        assert_eq!(endpoint, SocketAddr::from(([203, 0, 113, 7], 7_000 + STRIDE)));
    }
}
