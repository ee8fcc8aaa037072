//! Simulates the API of EC2, which takes signed forms as requests and responds with XML.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Instant;

use data_encoding::{BASE64, HEXLOWER};
use ring::{digest, hmac};
use serde_json::Value;

use super::world::{Group, Server, World, page, text};
use super::{ApiError, ApiRequest, ApiResponse, TOKEN};

/// The accepted access key.
pub const ACCESS_KEY_ID: &str = "AKIDEXAMPLE";

/// The subnets with their VPC and zone. Only those of the default VPC assign public addresses unasked.
const SUBNETS: [(&str, &str, &str); 4] = [
    ("subnet-b", "vpc-default", "eu-1b"),
    ("subnet-a", "vpc-default", "eu-1a"),
    ("subnet-c", "vpc-default", "eu-1c"),
    ("subnet-own", "vpc-own", "eu-1a"),
];

/// The parameters of each action, from the EC2 API reference. `.N` stands for a number.
const ACTIONS: [(&str, &[&str]); 11] = [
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
            "NetworkInterface.N.DeviceIndex",
            "NetworkInterface.N.SubnetId",
            "NetworkInterface.N.SecurityGroupId.N",
            "NetworkInterface.N.AssociatePublicIpAddress",
            "NetworkInterface.N.Ipv6AddressCount",
            "NetworkInterface.N.DeleteOnTermination",
            "BlockDeviceMapping.N.DeviceName",
            "BlockDeviceMapping.N.Ebs.VolumeSize",
            "BlockDeviceMapping.N.Ebs.DeleteOnTermination",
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
    ("DescribeImages", &["ImageId.N", "Owner.N", "Filter.N.Name", "Filter.N.Value.N", "NextToken"]),
    ("DescribeSubnets", &["SubnetId.N", "Filter.N.Name", "Filter.N.Value.N", "NextToken"]),
    ("DescribeSecurityGroups", &["Filter.N.Name", "Filter.N.Value.N", "NextToken"]),
    (
        "CreateSecurityGroup",
        &[
            "GroupName",
            "GroupDescription",
            "VpcId",
            "TagSpecification.N.ResourceType",
            "TagSpecification.N.Tag.N.Key",
            "TagSpecification.N.Tag.N.Value",
        ],
    ),
    (
        "AuthorizeSecurityGroupIngress",
        &[
            "GroupId",
            "IpPermissions.N.IpProtocol",
            "IpPermissions.N.IpRanges.N.CidrIp",
            "IpPermissions.N.Ipv6Ranges.N.CidrIpv6",
        ],
    ),
    ("DeleteSecurityGroup", &["GroupId"]),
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
        let has_interface = form.keys().any(|key| key.starts_with("NetworkInterface."));
        if has_interface != form.contains_key("NetworkInterface.1.DeviceIndex") {
            faults.push("a network interface needs DeviceIndex".to_owned());
        }
        if has_interface
            && ["SubnetId", "SecurityGroupId.1"].iter().any(|key| form.contains_key(*key))
        {
            faults.push("the subnet and the groups belong into the network interface".to_owned());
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
        ApiError::NotOffered => {
            (400, "Unsupported", "The instance type is not supported in this zone".to_owned())
        }
        // EC2 does not lock instances, but can fail for a while.
        ApiError::Locked => (503, "Unavailable", "The instance is locked".to_owned()),
        ApiError::Blocked => {
            (400, "Blocked", "This account is blocked, contact support".to_owned())
        }
        ApiError::Coded(code) => (400, code, "The request failed".to_owned()),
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
        "DescribeSubnets" => describe_subnets(world, part("SubnetId.1"))?,
        action if action.contains("SecurityGroup") => handle_group_action(world, action, form)?,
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
                    "<item><imageId>ami-{n}</imageId><name>debian-13-{n}</name><creationDate>2026-0{n}-01T00:00:00.000Z</creationDate>\
                     <rootDeviceName>/dev/xvda</rootDeviceName><blockDeviceMapping><item><deviceName>/dev/xvda</deviceName>\
                     <ebs><volumeSize>8</volumeSize></ebs></item></blockDeviceMapping></item>"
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

/// Returns the subnet in which `RunInstances` with these parameters starts an instance.
pub fn subnet_of(form: &BTreeMap<String, String>) -> &str {
    let named = form.get("NetworkInterface.1.SubnetId").or(form.get("SubnetId"));
    named.map_or("subnet-a", String::as_str)
}

/// Describes the subnet with this id, or the default subnets if the id is empty.
fn describe_subnets(world: &World, wanted: &str) -> Result<String, ApiError> {
    let mut items = String::new();
    for (id, vpc, zone) in SUBNETS {
        if id == wanted || (wanted.is_empty() && vpc == "vpc-default" && world.has_default_vpc) {
            write!(
                items,
                "<item><subnetId>{id}</subnetId><vpcId>{vpc}</vpcId>\
                 <availabilityZone>{zone}</availabilityZone><ipv6Native>false</ipv6Native></item>"
            )
            .unwrap();
        }
    }
    if items.is_empty() && !wanted.is_empty() {
        return Err(ApiError::Coded("InvalidSubnetID.NotFound"));
    }
    Ok(format!("<subnetSet>{items}</subnetSet>"))
}

/// Returns the index of a group. A new group is unknown to other requests for a while.
fn find_group(world: &World, id: &str) -> Result<usize, ApiError> {
    let found =
        world.groups.iter().position(|group| group.id == id && group.found_at <= Instant::now());
    found.ok_or(ApiError::Coded("InvalidGroup.NotFound"))
}

fn handle_group_action(
    world: &mut World,
    action: &str,
    form: &BTreeMap<String, String>,
) -> Result<String, ApiError> {
    let part = |key: &str| form.get(key).map_or_default(String::as_str);
    match action {
        "CreateSecurityGroup" => {
            let name = part("GroupName").to_owned();
            let vpc = form.get("VpcId").map_or("vpc-default", String::as_str).to_owned();
            if world.groups.iter().any(|group| group.name == name && group.vpc == vpc) {
                return Err(ApiError::Coded("InvalidGroup.Duplicate"));
            }
            let id = format!("sg-{}", world.number());
            let found_at = Instant::now() + world.weather.lag();
            world.groups.push(Group { id: id.clone(), name, vpc, rules: Vec::new(), found_at });
            Ok(format!("<groupId>{id}</groupId>"))
        }
        "DescribeSecurityGroups" => {
            let mut items = String::new();
            for Group { id, name, vpc, found_at, .. } in &world.groups {
                let is_selected =
                    part("Filter.1.Name") != "group-name" || part("Filter.1.Value.1") == name;
                if is_selected && *found_at <= Instant::now() {
                    write!(items, "<item><groupId>{id}</groupId><groupName>{name}</groupName><vpcId>{vpc}</vpcId></item>")
                        .unwrap();
                }
            }
            Ok(format!("<securityGroupInfo>{items}</securityGroupInfo>"))
        }
        "AuthorizeSecurityGroupIngress" => {
            let index = find_group(world, part("GroupId"))?;
            let protocol = part("IpPermissions.1.IpProtocol");
            let ranges = form.iter().filter(|(key, _)| key.contains(".CidrIp"));
            let added: Vec<String> =
                ranges.map(|(_, range)| format!("{protocol} from {range}")).collect();
            let rules = &mut world.groups[index].rules;
            if added.iter().any(|rule| rules.contains(rule)) {
                return Err(ApiError::Coded("InvalidPermission.Duplicate"));
            }
            rules.extend(added);
            Ok("<return>true</return>".to_owned())
        }
        _ => {
            let index = find_group(world, part("GroupId"))?;
            // An instance keeps its groups until it has terminated.
            let uses_group =
                |server: &Server| group_of(server) == part("GroupId") && !server.is_gone();
            if world.servers.iter().any(uses_group) {
                return Err(ApiError::Coded("DependencyViolation"));
            }
            world.groups.remove(index);
            Ok("<return>true</return>".to_owned())
        }
    }
}

/// Returns the id of an instance's security group, or an empty string for the default group, which
/// admits nothing from outside.
pub fn group_of(server: &Server) -> &str {
    let named = server.order.get("NetworkInterface.1.SecurityGroupId.1");
    named.and_then(Value::as_str).unwrap_or(text(&server.order, "SecurityGroupId.1"))
}

fn has_public_address(server: &Server) -> bool {
    match text(&server.order, "NetworkInterface.1.AssociatePublicIpAddress") {
        "" => server.location != "subnet-own",
        asked => asked == "true",
    }
}

fn run_instances(world: &mut World, form: &BTreeMap<String, String>) -> Result<String, ApiError> {
    let subnet = SUBNETS.iter().find(|(id, ..)| *id == subnet_of(form));
    let (_, vpc, _) = subnet.ok_or(ApiError::Coded("InvalidSubnetID.NotFound"))?;
    if *vpc == "vpc-default" && !world.has_default_vpc {
        return Err(ApiError::Coded("VPCIdNotSpecified"));
    }
    if let Some(id) =
        form.get("NetworkInterface.1.SecurityGroupId.1").or(form.get("SecurityGroupId.1"))
        && world.groups[find_group(world, id)?].vpc != *vpc
    {
        return Err(ApiError::Coded("InvalidParameter"));
    }

    let token = form.get("ClientToken").cloned().unwrap_or_default();
    let user_data = decode_user_data(form).unwrap_or_default();
    // A token only counts within the zone of the subnet.
    let existing = world.servers.iter().find(|server| {
        !token.is_empty() && server.token == token && server.location == subnet_of(form)
    });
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
    if let Some(address) =
        server.shown_address().filter(|_| server.is_rented() && has_public_address(server))
    {
        write!(text, "<ipAddress>{address}</ipAddress>").unwrap();
    }
    text.push_str("<tagSet>");
    for (key, value) in server.tags.iter().filter_map(|tag| tag.split_once('=')) {
        write!(text, "<item><key>{key}</key><value>{value}</value></item>").unwrap();
    }
    text.push_str("</tagSet></item></instancesSet>");
    text
}
