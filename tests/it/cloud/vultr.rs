//! Simulates the API of Vultr.

use data_encoding::BASE64;
use serde_json::{Value, json};

use super::world::{Server, World, page, text, texts};
use super::{ApiError, ApiRequest, ApiResponse, several};

/// Checks rules that are in the documentation but not in the API description.
pub fn faults(request: &ApiRequest) -> Vec<String> {
    let body = &request.body;
    let mut faults = Vec::new();
    if request.method == "POST" && request.path == "/instances" {
        let sources = ["os_id", "image_id", "snapshot_id", "app_id"];
        if sources.iter().filter(|key| !body[**key].is_null()).count() != 1 {
            faults.push("exactly one of os_id, image_id, snapshot_id, app_id".to_owned());
        }
        // Marketplace applications have names, and snapshots have UUIDs.
        if text(body, "image_id").split('-').map(str::len).eq([8, 4, 4, 4, 12]) {
            faults.push("image_id is the id of a snapshot".to_owned());
        }
        if decode_user_data(body).is_none() {
            faults.push("user_data is not base64".to_owned());
        }
    }
    faults
}

fn decode_user_data(body: &Value) -> Option<String> {
    String::from_utf8(BASE64.decode(text(body, "user_data").as_bytes()).ok()?).ok()
}

pub fn error_response(error: ApiError) -> ApiResponse {
    let (status, message) = match error {
        ApiError::Unauthorized => (401, "Invalid API token.".to_owned()),
        ApiError::Limited => (429, "Rate limit hit".to_owned()),
        ApiError::Broken => (500, "Internal server error.".to_owned()),
        ApiError::Quota => {
            (400, "You have reached the maximum number of active instances".to_owned())
        }
        ApiError::SoldOut => {
            (400, "Server add failed: plan is sold out in this location".to_owned())
        }
        ApiError::NotOffered => (400, "Invalid plan chosen for this location.".to_owned()),
        ApiError::Locked => (
            500,
            "Unable to destroy server: Unable to remove VM: Server is currently locked".to_owned(),
        ),
        ApiError::Blocked => (403, "Your account is blocked, contact support".to_owned()),
        ApiError::Coded(code) => (400, code.to_owned()),
        ApiError::Absent => (404, "Invalid instance-id.".to_owned()),
        ApiError::Taken => (400, "It already exists".to_owned()),
        ApiError::Invalid(why) => (400, why),
    };
    ApiResponse::new(status, json!({"error": message, "status": status}))
}

pub fn handle_request(world: &mut World, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let parts: Vec<&str> = request.path.split('/').skip(1).collect();
    let number_of = |id: &str| id.strip_prefix("cb676a46-66fd-4dfb-b839-")?.parse().ok();
    match (request.method.as_str(), parts.as_slice()) {
        ("GET", ["account"]) => Ok(ApiResponse::new(
            200,
            json!({"account": {"name": "me", "email": "me@example.com", "balance": -5.5}}),
        )),
        ("POST", ["ssh-keys"]) => {
            // The same key can be registered several times.
            let name = text(&request.body, "name");
            let key = text(&request.body, "ssh_key");
            let number = world.number();
            world.keys.push((number, name.to_owned(), key.to_owned()));
            Ok(ApiResponse::new(201, json!({"ssh_key": key_value(number, name, key)})))
        }
        ("GET", ["ssh-keys"]) => {
            let keys: Vec<Value> = world
                .keys
                .iter()
                .map(|(number, name, key)| key_value(*number, name, key))
                .collect();
            Ok(paged(request, "ssh_keys", &keys))
        }
        ("POST", ["instances"]) => {
            let body = &request.body;
            let user_data = decode_user_data(body).unwrap_or_default();
            let number = world.make(text(body, "label"), texts(&body["tags"]), user_data, "");
            let mut created = instance(world.server(number).unwrap());
            created["main_ip"] = json!("0.0.0.0");
            created["default_password"] = json!("v5{Fkvb#2ycPGwHs");
            Ok(ApiResponse::new(202, json!({"instance": created})))
        }
        ("GET", ["instances"]) => {
            let tag = request.query.get("tag");
            let is_selected =
                |server: &&Server| server.is_listed() && tag.is_none_or(|tag| server.has_tag(tag));
            let instances: Vec<Value> =
                world.servers.iter().filter(is_selected).map(instance).collect();
            Ok(paged(request, "instances", &instances))
        }
        ("GET", ["instances", id]) => {
            let server = number_of(id).and_then(|number| world.server(number));
            let server = server.filter(|server| server.is_found()).ok_or(ApiError::Absent)?;
            Ok(ApiResponse::new(200, json!({"instance": instance(server)})))
        }
        ("DELETE", ["instances", id]) => {
            let removed = number_of(id).is_some_and(|number| world.remove(number));
            if removed { Ok(ApiResponse::new(204, Value::Null)) } else { Err(ApiError::Absent) }
        }
        ("GET", [kind @ ("regions" | "plans" | "os")]) => {
            let offers = several(5, |number| {
                json!({
                    "id": format!("{kind}-{number}"), "city": "Frankfurt", "country": "DE",
                    "name": "Debian", "vcpu_count": 1, "ram": 1024, "disk": 25, "monthly_cost": 5,
                    "locations": [if number > 3 { "eu-2" } else { "eu-1" }],
                })
            });
            Ok(paged(request, kind, &offers))
        }
        _ => Err(ApiError::Absent),
    }
}

fn instance(server: &Server) -> Value {
    let runs = server.runs();
    json!({
        "id": format!("cb676a46-66fd-4dfb-b839-{:012}", server.number), "label": server.name,
        "os": "Debian", "ram": 1024, "disk": 25, "vcpu_count": 1, "region": "eu-1",
        "main_ip": server.shown_address().unwrap_or_else(|| "0.0.0.0".to_owned()),
        "v6_main_ip": "", "date_created": server.created(), "tags": server.tags,
        "status": if runs { "active" } else { "pending" },
        "power_status": if runs { "running" } else { "stopped" },
        // With some images the status stays like this for ever.
        "server_status": "none",
    })
}

fn key_value(number: u64, name: &str, key: &str) -> Value {
    json!({"id": format!("key-{number}"), "name": name, "ssh_key": key})
}

fn paged(request: &ApiRequest, items: &str, all: &[Value]) -> ApiResponse {
    let cursor =
        request.query.get("cursor").and_then(|cursor| cursor.strip_prefix("page-")?.parse().ok());
    let number = cursor.unwrap_or(1);
    let (entries, more) = page(all, number, request.number("per_page", 100));
    let next = if more { format!("page-{}", number + 1) } else { String::new() };
    let meta = json!({"total": all.len(), "links": {"next": next, "prev": ""}});
    ApiResponse::new(200, json!({items: entries, "meta": meta}))
}
