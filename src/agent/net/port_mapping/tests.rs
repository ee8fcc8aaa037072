//! Tests port mappings against fake NAT-PMP and `UPnP` routers.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread;

use super::*;

/// The timeout after which a hanging test fails.
const LIMIT: Duration = Duration::from_secs(30);

/// The local port that the tests ask the router to map. Nothing listens on it, and nothing is sent
/// to it.
const LOCAL_PORT_TO_MAP: NonZeroU16 = NonZeroU16::new(4_863).unwrap();

/// A NAT-PMP request: the lifetime and the external port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct MappingRequest {
    outer: u16,
    seconds: u32,
}

/// A router that supports NAT-PMP (RFC 6886, section 3) on its own loopback address.
struct Router {
    route: DefaultGateway,
    asked: mpsc::UnboundedReceiver<MappingRequest>,
}

impl Router {
    /// Starts a router that has the external address `outer` and grants lifetimes of at most
    /// `seconds`.
    fn new(outer: Ipv4Addr, seconds: u32) -> Self {
        static COUNT: AtomicU8 = AtomicU8::new(1);
        let [high, low] =
            [std::process::id() >> 8, std::process::id()].map(|id| id.to_be_bytes()[3]);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let router = Ipv4Addr::new(127, 64 | number, high, low);
        let socket = UdpSocket::bind((router, crab_nat::GATEWAY_PORT)).unwrap();
        let (sender, asked) = mpsc::unbounded_channel();
        thread::spawn(move || serve(&socket, outer, seconds, &sender));
        Self { route: DefaultGateway { router, client: Ipv4Addr::LOCALHOST }, asked }
    }

    async fn asked(&mut self) -> MappingRequest {
        timeout(LIMIT, self.asked.recv()).await.unwrap().unwrap()
    }
}

fn serve(
    socket: &UdpSocket,
    outer: Ipv4Addr,
    seconds: u32,
    sender: &mpsc::UnboundedSender<MappingRequest>,
) {
    const EPOCH: [u8; 4] = [0, 0, 0, 9];
    let mut buffer = [0; 1_500];
    while let Ok((length, source)) = socket.recv_from(&mut buffer) {
        let response = match &buffer[..length] {
            [0, 0] => [&[0, 128, 0, 0][..], &EPOCH, &outer.octets()].concat(),
            [0, 1, _, _, inner @ .., o1, o2, s1, s2, s3, s4] => {
                let asked = MappingRequest {
                    outer: u16::from_be_bytes([*o1, *o2]),
                    seconds: u32::from_be_bytes([*s1, *s2, *s3, *s4]),
                };
                let granted = asked.seconds.min(seconds).to_be_bytes();
                let response = [&[0, 129, 0, 0], &EPOCH, inner, &[*o1, *o2], &granted].concat();
                if sender.send(asked).is_err() {
                    return;
                }
                response
            }
            // PCP requests are rejected as an unsupported version (RFC 6886, section 3.5).
            [2, operation, ..] => [&[0, 128 | operation, 0, 1][..], &EPOCH].concat(),
            _ => continue,
        };
        socket.send_to(&response, source).unwrap();
    }
}

async fn next_report(reports: &mut mpsc::Receiver<MappingReport>) -> Result<SocketAddr, String> {
    timeout(LIMIT, reports.recv()).await.unwrap().unwrap().map_err(|error| error.to_string())
}

#[tokio::test]
async fn port_mapping_is_renewed_before_it_expires_and_removed_at_the_end() {
    let mut router = Router::new([203, 0, 113, 7].into(), 2);
    let (report, mut reports) = mpsc::channel(4);
    let route = router.route;
    let mapping =
        PortMapping::through(move || Some(route), LOCAL_PORT_TO_MAP, Arc::default(), report);
    assert_eq!(next_report(&mut reports).await, Ok("203.0.113.7:4863".parse().unwrap()));
    let first = router.asked().await;
    assert_eq!(first.outer, 4_863);
    assert!(first.seconds > 60, "{first:?}");
    assert_eq!(router.asked().await.outer, 4_863);
    assert!(router.asked().await.seconds > 0);
    mapping.stop().await;
    while router.asked().await.seconds > 0 {}
    assert!(reports.recv().await.is_none(), "the same port is told once");
}

#[tokio::test]
async fn port_mapping_is_requested_again_after_a_change_of_router() {
    let [mut home, mut hotel] = [7, 8].map(|last| Router::new([203, 0, 113, last].into(), 600));
    let route = Arc::new(Mutex::new(Some(home.route)));
    let (report, mut reports) = mpsc::channel(4);
    let moved = Arc::<Notify>::default();
    let seen = Arc::clone(&route);
    let find = move || *seen.lock().unwrap();
    let mapping = PortMapping::through(find, LOCAL_PORT_TO_MAP, Arc::clone(&moved), report);
    assert_eq!(next_report(&mut reports).await, Ok("203.0.113.7:4863".parse().unwrap()));
    home.asked().await;
    // If the router is the same, there is no request.
    moved.notify_one();
    *route.lock().unwrap() = Some(hotel.route);
    moved.notify_one();
    assert_eq!(next_report(&mut reports).await, Ok("203.0.113.8:4863".parse().unwrap()));
    hotel.asked().await;
    *route.lock().unwrap() = None;
    moved.notify_one();
    assert!(next_report(&mut reports).await.unwrap_err().contains("no IPv4 router"));
    mapping.stop().await;
    assert!(home.asked.try_recv().is_err());
}

#[tokio::test]
async fn external_address_that_others_cannot_reach_is_not_announced() {
    let router = Router::new([127, 0, 0, 1].into(), 600);
    let (report, mut reports) = mpsc::channel(4);
    let route = router.route;
    let mapping =
        PortMapping::through(move || Some(route), LOCAL_PORT_TO_MAP, Arc::default(), report);
    let why = next_report(&mut reports).await.unwrap_err();
    assert!(why.contains("127.0.0.1:4863 is not public"), "{why}");
    mapping.stop().await;
}

#[test]
fn router_is_the_gateway_of_the_preferred_default_route() {
    let hex = |address: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(address));
    let line = |device: &str, to: [u8; 4], router: [u8; 4], flags: &str, metric: u32, mask| {
        let to = hex(to);
        let router = hex(router);
        let mask = hex(mask);
        format!("{device}\t{to}\t{router}\t{flags}\t0\t0\t{metric}\t{mask}\t0\t0\t0\n")
    };
    let all = [0; 4];
    let home = [192, 168, 1, 0];
    let head = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\n".to_owned();
    let near = line("eth0", home, all, "0001", 0, [255, 255, 255, 0]);
    let slow = line("wlan0", all, [10, 0, 0, 1], "0003", 600, all);
    let fast = line("eth0", all, [192, 168, 1, 1], "0003", 100, all);
    let direct = line("ppp0", all, all, "0001", 0, all);
    let half = line("tun0", all, [10, 9, 0, 1], "0003", 0, [128, 0, 0, 0]);
    let table = [&head, &near, &slow, &fast, &direct, &half].map(String::as_str).concat();
    assert_eq!(router_in(&table), Some([192, 168, 1, 1].into()));
    assert_eq!(router_in(&(head + &near + &direct)), None);
    for garbage in ["", "x", "x\ny z", "a\n0\t0\t0\t0\t0\t0\t0\t0"] {
        assert_eq!(router_in(garbage), None, "{garbage}");
    }
}

const SERVICE: &str = "urn:schemas-upnp-org:service:WANIPConnection:1";

fn value(request: &str, name: &str) -> String {
    let rest = request.split_once(&format!("<{name}>")).unwrap().1;
    rest.split_once('<').unwrap().0.to_owned()
}

/// Returns the HTTP status and body from a router that grants only permanent mappings and whose
/// port 7000 is taken.
fn response(request: &str) -> (u16, String) {
    if request.contains("GetExternalIPAddress") {
        let address = "<NewExternalIPAddress>203.0.113.7</NewExternalIPAddress>";
        let name = "GetExternalIPAddressResponse";
        return (200, format!("<u:{name} xmlns:u=\"{SERVICE}\">{address}</u:{name}>"));
    }
    let fault = |code: u16| {
        let error = format!("<errorCode>{code}</errorCode><errorDescription>x</errorDescription>");
        let detail = format!("<detail><UPnPError>{error}</UPnPError></detail>");
        (500, format!("<s:Fault>{detail}</s:Fault>"))
    };
    match (value(request, "NewExternalPort").as_str(), value(request, "NewLeaseDuration").as_str())
    {
        ("7000", _) => fault(718),
        (_, "0") => (200, format!("<u:AddPortMappingResponse xmlns:u=\"{SERVICE}\"/>")),
        _ => fault(725),
    }
}

fn serve_upnp(listener: &TcpListener) {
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
        let (status, body) = response(&String::from_utf8(request).unwrap());
        let soap = "http://schemas.xmlsoap.org/soap/envelope/";
        let body = format!("<s:Envelope xmlns:s=\"{soap}\"><s:Body>{body}</s:Body></s:Envelope>");
        let head = format!("HTTP/1.1 {status} x\r\nContent-Length: {}\r\n", body.len());
        write!(stream.get_mut(), "{head}Connection: close\r\n\r\n{body}").unwrap();
    }
}

#[tokio::test]
async fn permanent_mapping_of_another_port_is_accepted_if_the_router_grants_no_other() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let addr = listener.local_addr().unwrap();
    thread::spawn(move || serve_upnp(&listener));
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
    let endpoint = gateway.map_port(inner, 7_000, 600).await.unwrap();
    assert_eq!(endpoint, SocketAddr::from(([203, 0, 113, 7], 7_000 + FALLBACK_PORT_STRIDE)));
}
