//! Simulates the API of Linode.

use data_encoding::BASE64;
use serde_json::{Value, json};

use super::world::{Server, World, page, text, texts};
use super::{ApiError, ApiRequest, ApiResponse, several};

/// Checks rules that are in the documentation but not in the API description.
pub fn faults(request: &ApiRequest) -> Vec<String> {
    let mut faults: Vec<String> = texts(&request.body["tags"])
        .iter()
        .filter(|tag| !(3..=50).contains(&tag.len()))
        .map(|tag| format!("tag {tag:?} has not 3 to 50 characters"))
        .collect();
    if decode_user_data(&request.body).is_none_or(|text| text.len() > 65_535) {
        faults.push("user_data is not base64 of at most 65535 bytes".to_owned());
    }
    if request.method == "POST"
        && !request.body["image"].is_null()
        && text(&request.body, "root_pass").is_empty()
    {
        faults.push("root_pass is required with an image".to_owned());
    }
    faults
}

fn decode_user_data(body: &Value) -> Option<String> {
    let encoded = body["metadata"]["user_data"].as_str().unwrap_or_default();
    String::from_utf8(BASE64.decode(encoded.as_bytes()).ok()?).ok()
}

pub fn error_response(error: ApiError) -> ApiResponse {
    let (status, reason) = match error {
        ApiError::Unauthorized => (401, "Invalid Token".to_owned()),
        ApiError::Limited => (429, "Too many requests".to_owned()),
        ApiError::Broken => (500, "An unexpected error occured.".to_owned()),
        ApiError::Quota => (400, "Account Limit reached. Please open a support ticket.".to_owned()),
        ApiError::SoldOut => (
            403,
            "The Linode plan you chose is not currently available in the selected region."
                .to_owned(),
        ),
        ApiError::NotOffered => (400, "region is not valid".to_owned()),
        ApiError::Locked => (400, "Linode busy.".to_owned()),
        ApiError::Blocked => (403, "Your account is blocked, contact support".to_owned()),
        ApiError::Coded(code) => (400, code.to_owned()),
        ApiError::Absent => (404, "Not found".to_owned()),
        ApiError::Taken => (400, "Label must be unique among your linodes".to_owned()),
        ApiError::Invalid(why) => (400, why),
    };
    ApiResponse::new(status, json!({"errors": [{"reason": reason}]}))
}

pub fn handle_request(world: &mut World, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let parts: Vec<&str> = request.path.split('/').skip(1).collect();
    match (request.method.as_str(), parts.as_slice()) {
        ("POST", ["linode", "instances"]) => create(world, &request.body),
        ("GET", ["linode", "instances"]) => {
            let filter = request.headers.get("x-filter").and_then(|value| value.to_str().ok());
            let filter: Value =
                filter.map_or(Value::Null, |header| serde_json::from_str(header).unwrap());
            let tag = filter["tags"].as_str();
            let is_selected =
                |server: &&Server| server.is_listed() && tag.is_none_or(|tag| server.has_tag(tag));
            let instances: Vec<Value> =
                world.servers.iter().filter(is_selected).map(instance).collect();
            Ok(paged(request, &instances))
        }
        ("GET", ["linode", "instances", number]) => {
            let server = number.parse().ok().and_then(|number| world.server(number));
            let server = server.filter(|server| server.is_found()).ok_or(ApiError::Absent)?;
            Ok(ApiResponse::new(200, instance(server)))
        }
        ("DELETE", ["linode", "instances", number]) => {
            let removed = number.parse().is_ok_and(|number| world.remove(number));
            if removed { Ok(ApiResponse::new(200, json!({}))) } else { Err(ApiError::Absent) }
        }
        ("GET", ["account", "settings"]) => {
            let setting = world.linode_interfaces.ok_or(ApiError::Unauthorized)?;
            Ok(ApiResponse::new(200, json!({"interfaces_for_new_linodes": setting})))
        }
        ("GET", ["images"]) => Ok(paged(request, &offers())),
        ("GET", ["regions"] | ["linode", "types"]) => {
            let offers = offers();
            Ok(ApiResponse::new(
                200,
                json!({"data": offers, "page": 1, "pages": 1, "results": offers.len()}),
            ))
        }
        _ => Err(ApiError::Absent),
    }
}

fn offers() -> Vec<Value> {
    several(5, |number| {
        json!({
            "id": format!("offer-{number}"), "label": "one of them", "vcpus": 1, "memory": 1024,
            "disk": 25_600, "price": {"hourly": 0.0075, "monthly": 5.0},
        })
    })
}

/// Checks that a create request keeps to one generation of network interfaces, and that the account
/// allows this generation.
fn check_interfaces(setting: &str, body: &Value) -> Result<(), ApiError> {
    let reject = |why: &str| Err(ApiError::Invalid(why.to_owned()));
    let is_new_by_default = setting.starts_with("linode_");
    let is_new =
        body["interface_generation"].as_str().map_or(is_new_by_default, |name| name == "linode");
    if setting.ends_with("_only") && is_new != is_new_by_default {
        return reject("the account does not allow this interface_generation");
    }
    if is_new && !body["firewall_id"].is_null() {
        return reject("firewall_id is only for legacy interfaces");
    }
    for interface in body["interfaces"].as_array().into_iter().flatten() {
        if interface["purpose"].is_string() == is_new {
            return reject("the interface belongs to the other generation");
        }
        if is_new && interface.get("firewall_id").is_none() {
            return reject("the account has no default firewall for this interface");
        }
    }
    Ok(())
}

fn create(world: &mut World, body: &Value) -> Result<ApiResponse, ApiError> {
    let setting = world.linode_interfaces.unwrap_or("linode_default_but_legacy_config_allowed");
    check_interfaces(setting, body)?;
    let label = text(body, "label");
    if world.servers.iter().any(|server| server.name == label && !server.is_gone()) {
        return Err(ApiError::Taken);
    }
    let user_data = decode_user_data(body).unwrap_or_default();
    let number = world.make(label, texts(&body["tags"]), user_data, "");
    Ok(ApiResponse::new(200, instance(world.server(number).unwrap())))
}

fn instance(server: &Server) -> Value {
    let mut addresses = vec!["192.168.133.234".to_owned()];
    addresses.extend(server.address.map(|address| address.to_string()));
    let status = match (server.gone_at, server.runs()) {
        (Some(_), _) => "deleting",
        (None, true) => "running",
        (None, false) => "provisioning",
    };
    json!({
        "id": server.number, "label": server.name, "status": status, "tags": server.tags,
        "created": server.created(), "ipv4": addresses, "ipv6": null, "region": "eu-1",
    })
}

fn paged(request: &ApiRequest, all: &[Value]) -> ApiResponse {
    let number = request.number("page", 1);
    let (entries, more) = page(all, number, request.number("page_size", 100));
    let pages = if more { number + 1 } else { number };
    ApiResponse::new(
        200,
        json!({"data": entries, "page": number, "pages": pages, "results": all.len()}),
    )
}
