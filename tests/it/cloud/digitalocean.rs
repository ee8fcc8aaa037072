//! Simulates the API of DigitalOcean.

use serde_json::{Value, json};

use super::world::{Server, World, page, text, texts};
use super::{ApiError, ApiRequest, ApiResponse, several};

/// Checks rules that are in the documentation but not in the API description.
pub fn faults(request: &ApiRequest) -> Vec<String> {
    let is_valid = |tag: &String| {
        (1..=255).contains(&tag.len())
            && tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_:-".contains(&byte))
    };
    let tags = texts(&request.body["tags"]);
    let mut faults: Vec<String> =
        tags.iter().filter(|tag| !is_valid(tag)).map(|tag| format!("tag {tag:?}")).collect();
    if request.query.contains_key("tag_name") && request.query.contains_key("type") {
        faults.push("tag_name cannot be combined with type".to_owned());
    }
    if text(&request.body, "user_data").len() > 65_536 {
        faults.push("user_data is longer than 64 KiB".to_owned());
    }
    faults
}

pub fn error_response(error: ApiError) -> ApiResponse {
    let (status, id, message) = match error {
        ApiError::Unauthorized => (401, "unauthorized", "Unable to authenticate you"),
        ApiError::Limited => (429, "too_many_requests", "API Rate limit exceeded."),
        ApiError::Broken => (500, "server_error", "Unexpected server-side error"),
        ApiError::Quota => (
            422,
            "unprocessable_entity",
            "creating this/these droplet(s) will exceed your droplet limit",
        ),
        ApiError::SoldOut => (422, "unprocessable_entity", "Size is not available in this region."),
        ApiError::NotOffered => (422, "unprocessable_entity", "Region is not available"),
        ApiError::Locked => (422, "unprocessable_entity", "Droplet already has a pending event."),
        ApiError::Blocked => (403, "forbidden", "Your account is blocked, contact support"),
        ApiError::Coded(code) => (400, code, "request failed"),
        ApiError::Absent => {
            (404, "not_found", "The resource you were accessing could not be found.")
        }
        ApiError::Taken => {
            (422, "unprocessable_entity", "SSH Key is already in use on your account")
        }
        ApiError::Invalid(why) => {
            return ApiResponse::new(422, json!({"id": "unprocessable_entity", "message": why}));
        }
    };
    ApiResponse::new(status, json!({"id": id, "message": message, "request_id": "4d9d8375"}))
}

pub fn handle_request(world: &mut World, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let parts: Vec<&str> = request.path.split('/').skip(2).collect();
    match (request.method.as_str(), parts.as_slice()) {
        ("GET", ["account"]) => Ok(ApiResponse::new(
            200,
            json!({"account": {"email": "sammy@example.com", "droplet_limit": 25, "status": "active"}}),
        )),
        ("POST", ["account", "keys"]) => {
            let name = text(&request.body, "name");
            let key = text(&request.body, "public_key");
            let number = world.add_key(name, key).ok_or(ApiError::Taken)?;
            Ok(ApiResponse::new(201, json!({"ssh_key": key_value(number, name, key)})))
        }
        ("GET", ["account", "keys"]) => {
            let keys: Vec<Value> = world
                .keys
                .iter()
                .map(|(number, name, key)| key_value(*number, name, key))
                .collect();
            Ok(paged(request, "ssh_keys", &keys))
        }
        ("POST", ["droplets"]) => Ok(create(world, &request.body)),
        ("GET", ["droplets"]) => {
            let tag = request.query.get("tag_name");
            // A list has either the droplets with GPUs, or the others.
            let wants_gpus = request.query.get("type").is_some_and(|kind| kind == "gpus");
            let is_selected = |server: &&Server| {
                server.is_listed()
                    && text(&server.order, "size").starts_with("gpu-") == wants_gpus
                    && tag.is_none_or(|tag| server.has_tag(tag))
            };
            let droplets: Vec<Value> =
                world.servers.iter().filter(is_selected).map(droplet).collect();
            Ok(paged(request, "droplets", &droplets))
        }
        ("GET", ["droplets", number]) => {
            let server = number.parse().ok().and_then(|number| world.server(number));
            let server = server.filter(|server| server.is_found()).ok_or(ApiError::Absent)?;
            Ok(ApiResponse::new(200, json!({"droplet": droplet(server)})))
        }
        ("DELETE", ["droplets", number]) => {
            let removed = number.parse().is_ok_and(|number| world.remove(number));
            if removed { Ok(ApiResponse::new(204, Value::Null)) } else { Err(ApiError::Absent) }
        }
        ("DELETE", ["tags", deleted]) => {
            // This would remove the tag from a droplet that still exists, and nobody could find it.
            for server in world.servers.iter().filter(|server| server.is_rented()) {
                if server.has_tag(deleted) {
                    world.violations.push(format!("droplet {} has lost {deleted}", server.number));
                }
            }
            Ok(ApiResponse::new(204, Value::Null))
        }
        ("GET", [kind @ ("regions" | "sizes" | "images")]) => {
            let offers = several(5, |number| {
                json!({
                    "slug": format!("{kind}-{number}"), "name": "a place", "available": number < 5,
                    "vcpus": 1, "memory": 1024, "disk": 25, "price_monthly": 6.0,
                    "price_hourly": 0.00893, "description": "an image", "distribution": "Debian",
                    "regions": [if number == 4 { "eu-2" } else { "eu-1" }],
                })
            });
            Ok(paged(request, kind, &offers))
        }
        _ => Err(ApiError::Absent),
    }
}

fn create(world: &mut World, body: &Value) -> ApiResponse {
    let user_data = text(body, "user_data").to_owned();
    let number = world.make(text(body, "name"), texts(&body["tags"]), user_data, "");
    let server = world.server(number).unwrap();
    let droplet = json!({
        "id": number, "name": server.name, "status": "new", "tags": server.tags,
        "networks": {"v4": [], "v6": []}, "created_at": server.created(),
    });
    let links = json!({"actions": [{"id": number + 100_000, "rel": "create", "href": "x"}]});
    ApiResponse::new(202, json!({"droplet": droplet, "links": links}))
}

fn droplet(server: &Server) -> Value {
    let mut addresses = vec![json!({"ip_address": "10.128.192.124", "type": "private"})];
    if let Some(address) = server.shown_address() {
        addresses.push(json!({
            "ip_address": address, "netmask": "255.255.255.0", "gateway": "203.0.113.1",
            "type": "public",
        }));
    }
    json!({
        "id": server.number, "name": server.name, "memory": 1024, "vcpus": 1, "disk": 25,
        "locked": false, "status": if server.runs() { "active" } else { "new" },
        "created_at": server.created(), "tags": server.tags, "size_slug": "s-1vcpu-1gb",
        "networks": {"v4": if server.runs() { addresses } else { Vec::new() }, "v6": []},
    })
}

fn key_value(number: u64, name: &str, key: &str) -> Value {
    json!({"id": number, "fingerprint": "3b:16:bf:e4", "name": name, "public_key": key})
}

fn paged(request: &ApiRequest, items: &str, all: &[Value]) -> ApiResponse {
    let number = request.number("page", 1);
    let (entries, more) = page(all, number, request.number("per_page", 20));
    let next = format!("https://api.digitalocean.com{}?page={}", request.path, number + 1);
    let pages = if more { json!({"next": next, "last": next}) } else { json!({}) };
    ApiResponse::new(
        200,
        json!({items: entries, "links": {"pages": pages}, "meta": {"total": all.len()}}),
    )
}
