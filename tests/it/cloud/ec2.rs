//! Simulates the API of EC2, which takes signed forms as requests and responds with XML.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Instant;

use data_encoding::{BASE64, HEXLOWER};
use ring::{digest, hmac};
use serde_json::Value;

use super::world::{Server, World, page};
use super::{ApiError, ApiRequest, ApiResponse, TOKEN};

/// The accepted access key.
pub const ACCESS_KEY_ID: &str = "AKIDEXAMPLE";

/// The parameters of each action, from the EC2 API reference. `.N` stands for a number.
const ACTIONS: [(&str, &[&str]); 6] = [
    (
        "RunInstances",
        &[
            "ImageId",
            "InstanceType",
            "MinCount",
            "MaxCount",
            "ClientToken",
            "UserData",
            "SubnetId",
            "SecurityGroupId.N",
            "Ipv6AddressCount",
            "MetadataOptions.HttpTokens",
            "MetadataOptions.HttpPutResponseHopLimit",
            "TagSpecification.N.ResourceType",
            "TagSpecification.N.Tag.N.Key",
            "TagSpecification.N.Tag.N.Value",
        ],
    ),
    (
        "DescribeInstances",
        &["InstanceId.N", "Filter.N.Name", "Filter.N.Value.N", "MaxResults", "NextToken"],
    ),
    ("TerminateInstances", &["InstanceId.N"]),
    ("DescribeRegions", &[]),
    ("DescribeInstanceTypes", &["Filter.N.Name", "Filter.N.Value.N", "MaxResults", "NextToken"]),
    ("DescribeImages", &["Owner.N", "Filter.N.Name", "Filter.N.Value.N", "NextToken"]),
];

pub fn faults(request: &ApiRequest) -> Vec<String> {
    let mut faults = Vec::new();
    let form = &request.query;
    let action = form.get("Action").map_or_default(String::as_str);
    if request.method != "POST" || request.path != "/" {
        faults.push(format!("{}: expected POST /", request.title()));
    }
    if form.get("Version").map(String::as_str) != Some("2016-11-15") {
        faults.push("Version is not 2016-11-15".to_owned());
    }
    let Some((_, known)) = ACTIONS.iter().find(|(name, _)| *name == action) else {
        faults.push(format!("no action {action:?}"));
        return faults;
    };
    for key in form.keys().filter(|key| !["Action", "Version"].contains(&key.as_str())) {
        let numbered: Vec<&str> = key
            .split('.')
            .map(|part| if part.parse::<u32>().is_ok() { "N" } else { part })
            .collect();
        if !known.contains(&numbered.join(".").as_str()) {
            faults.push(format!("{action} has no parameter {key}"));
        }
    }
    if action == "RunInstances" {
        for needed in ["ImageId", "InstanceType", "MinCount", "MaxCount"] {
            if form.get(needed).is_none_or(String::is_empty) {
                faults.push(format!("RunInstances lacks {needed}"));
            }
        }
        if form.get("ClientToken").is_some_and(|token| token.len() > 64) {
            faults.push("ClientToken is longer than 64".to_owned());
        }
        if decode_user_data(form).is_none_or(|text| text.len() > 16_384) {
            faults.push("UserData is not base64 of at most 16 KiB".to_owned());
        }
    }
    faults
}

fn decode_user_data(form: &BTreeMap<String, String>) -> Option<String> {
    String::from_utf8(BASE64.decode(form.get("UserData")?.as_bytes()).ok()?).ok()
}

/// Whether the request has a valid signature with the stub's secret.
pub fn is_authorized(request: &ApiRequest) -> bool {
    let header =
        |name: &str| request.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
    let Some((head, given)) = header("authorization").split_once(", Signature=") else {
        return false;
    };
    let Some((scope, names)) = head
        .strip_prefix(&format!("AWS4-HMAC-SHA256 Credential={ACCESS_KEY_ID}/"))
        .and_then(|rest| rest.split_once(", SignedHeaders="))
    else {
        return false;
    };
    if !["host", "x-amz-date"].iter().all(|name| names.split(';').any(|signed| signed == *name)) {
        return false;
    }
    let hash = |bytes: &[u8]| HEXLOWER.encode(digest::digest(&digest::SHA256, bytes).as_ref());
    let mut headers = String::new();
    for name in names.split(';') {
        writeln!(headers, "{name}:{}", header(name)).unwrap();
    }
    let canonical = format!("POST\n/\n\n{headers}\n{names}\n{}", hash(&request.raw));
    let date = header("x-amz-date");
    let text = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", hash(canonical.as_bytes()));
    let mut key = format!("AWS4{TOKEN}").into_bytes();
    for part in scope.split('/').chain([text.as_str()]) {
        let sign = hmac::Key::new(hmac::HMAC_SHA256, &key);
        key = hmac::sign(&sign, part.as_bytes()).as_ref().to_vec();
    }
    HEXLOWER.encode(&key) == given
}

pub fn error_response(error: ApiError) -> ApiResponse {
    let (status, code, message) = match error {
        ApiError::Unauthorized => {
            (401, "AuthFailure", "AWS was not able to validate the credentials".to_owned())
        }
        ApiError::Limited => (503, "RequestLimitExceeded", "Request limit exceeded.".to_owned()),
        ApiError::Broken => (500, "InternalError", "An internal error has occurred".to_owned()),
        ApiError::Quota => {
            (400, "VcpuLimitExceeded", "You have requested more vCPU capacity".to_owned())
        }
        ApiError::SoldOut => {
            (500, "InsufficientInstanceCapacity", "We do not have capacity".to_owned())
        }
        ApiError::Absent => {
            (400, "InvalidInstanceID.NotFound", "The instance ID does not exist".to_owned())
        }
        ApiError::Taken => (
            400,
            "IdempotentParameterMismatch",
            "Arguments on this idempotent request are inconsistent".to_owned(),
        ),
        ApiError::Invalid(why) => {
            (400, "InvalidParameterValue", why.replace('<', "&lt;").replace('&', "&amp;"))
        }
    };
    ApiResponse::new(
        status,
        Value::from(format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Response><Errors><Error><Code>{code}</Code>\
             <Message>{message}</Message></Error></Errors><RequestID>ea966190</RequestID></Response>"
        )),
    )
}

pub fn handle_request(world: &mut World, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let form = &request.query;
    let part = |key: &str| form.get(key).map_or_default(String::as_str);
    let number_of = |id: &str| id.strip_prefix("i-")?.parse::<u64>().ok();
    let inner = match part("Action") {
        "RunInstances" => run_instances(world, form)?,
        "DescribeInstances" if !part("InstanceId.1").is_empty() => {
            let server = number_of(part("InstanceId.1")).and_then(|number| world.server(number));
            let server = server
                .filter(|server| server.found_at <= Instant::now())
                .ok_or(ApiError::Absent)?;
            reservations(std::slice::from_ref(server), "")
        }
        "DescribeInstances" => {
            let key = part("Filter.1.Name").strip_prefix("tag:").unwrap_or_default();
            let tag = format!("{key}={}", part("Filter.1.Value.1"));
            // EC2 lists destroyed instances for about an hour.
            let is_selected =
                |server: &&Server| server.listed_at <= Instant::now() && server.has_tag(&tag);
            let found: Vec<Server> = world.servers.iter().filter(is_selected).cloned().collect();
            let number = part("NextToken").parse().unwrap_or(1);
            let (entries, more) = page(&found, number, 1000);
            reservations(&entries, &next_token(more, number))
        }
        "TerminateInstances" => {
            let number = number_of(part("InstanceId.1")).ok_or(ApiError::Absent)?;
            let server = world.server(number);
            server.filter(|server| server.found_at <= Instant::now()).ok_or(ApiError::Absent)?;
            world.remove(number);
            "<instancesSet/>".to_owned()
        }
        "DescribeRegions" => {
            let item = |n| {
                format!(
                    "<item><regionName>eu-{n}</regionName><regionEndpoint>e</regionEndpoint></item>"
                )
            };
            format!("<regionInfo>{}</regionInfo>", (1..=5).map(item).collect::<String>())
        }
        "DescribeInstanceTypes" => {
            let all: Vec<u64> = (1..=5).collect();
            let number = part("NextToken").parse().unwrap_or(1);
            let (entries, more) = page(&all, number, 100);
            let item = |n: &u64| {
                format!(
                    "<item><instanceType>t{n}.micro</instanceType><vCpuInfo><defaultVCpus>2</defaultVCpus></vCpuInfo><memoryInfo><sizeInMiB>1024</sizeInMiB></memoryInfo></item>"
                )
            };
            let items: String = entries.iter().map(item).collect();
            format!("<instanceTypeSet>{items}</instanceTypeSet>{}", next_token(more, number))
        }
        _ => {
            let item = |n| {
                format!(
                    "<item><imageId>ami-{n}</imageId><name>debian-13-{n}</name><creationDate>2026-0{n}-01T00:00:00.000Z</creationDate></item>"
                )
            };
            format!("<imagesSet>{}</imagesSet>", (1..=5).map(item).collect::<String>())
        }
    };
    let action = part("Action");
    let head = "xmlns=\"http://ec2.amazonaws.com/doc/2016-11-15/\"";
    Ok(ApiResponse::new(
        200,
        Value::from(format!("<{action}Response {head}>{inner}</{action}Response>")),
    ))
}

fn next_token(more: bool, number: usize) -> String {
    if more { format!("<nextToken>{}</nextToken>", number + 1) } else { String::new() }
}

fn run_instances(world: &mut World, form: &BTreeMap<String, String>) -> Result<String, ApiError> {
    let token = form.get("ClientToken").cloned().unwrap_or_default();
    let user_data = decode_user_data(form).unwrap_or_default();
    let existing = world.servers.iter().find(|server| !token.is_empty() && server.token == token);
    if let Some(existing) = existing {
        // A repeated request returns the same instance, whatever its state is.
        let same = existing.user_data == user_data;
        return if same { Ok(instances(existing)) } else { Err(ApiError::Taken) };
    }
    let tags = (1..).map_while(|number| {
        let part = |end: &str| form.get(&format!("TagSpecification.1.Tag.{number}.{end}"));
        Some(format!("{}={}", part("Key")?, part("Value")?))
    });
    let tags: Vec<String> = tags.collect();
    let number = world.make("", tags, user_data, &token);
    Ok(instances(world.server(number).unwrap()))
}

fn reservations(servers: &[Server], after: &str) -> String {
    let mut items = String::new();
    for server in servers {
        write!(items, "<item>{}</item>", instances(server)).unwrap();
    }
    format!("<reservationSet>{items}</reservationSet>{after}")
}

fn instances(server: &Server) -> String {
    let state = match (server.gone_at, server.runs()) {
        (Some(at), _) if at <= Instant::now() => "terminated",
        (Some(_), _) => "shutting-down",
        (None, true) => "running",
        (None, false) => "pending",
    };
    let mut text = format!(
        "<instancesSet><item><instanceId>i-{:017}</instanceId><instanceState><code>0</code>\
         <name>{state}</name></instanceState><launchTime>{}</launchTime>\
         <privateIpAddress>172.31.0.9</privateIpAddress>",
        server.number,
        server.created()
    );
    if let Some(address) = server.shown_address().filter(|_| server.gone_at.is_none()) {
        write!(text, "<ipAddress>{address}</ipAddress>").unwrap();
    }
    text.push_str("<tagSet>");
    for (key, value) in server.tags.iter().filter_map(|tag| tag.split_once('=')) {
        write!(text, "<item><key>{key}</key><value>{value}</value></item>").unwrap();
    }
    text.push_str("</tagSet></item></instancesSet>");
    text
}
