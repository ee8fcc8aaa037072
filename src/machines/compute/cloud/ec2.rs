//! The `ec2` driver, which creates Amazon EC2 instances.
//! <https://docs.aws.amazon.com/AWSEC2/latest/APIReference/>
//!
//! A client token, which is EC2's idempotency key, prevents two instances for one request.

mod network;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use data_encoding::BASE64;
use raptor_model::RequestId;
use raptor_sys::http;
use raptor_sys::retry::{Backoff, Retryable as _};
use raptor_sys::secret_string::SecretString;
use raptor_sys::sigv4::{Credentials, SignableRequest};
use raptor_sys::sync::lock;
use roxmltree::{Document, Node};
use serde_json::Value;
use tokio::time::Instant;

use crate::compute::cloud::CloudSettings;
use crate::compute::cloud::api::{
    CloudApi, CreateRequest, Order, Server, ServerState, json_to_string, missing_field_error,
    parse_ip_addresses,
};
use crate::compute::cloud::client::{self, ApiClient, RetryPolicy, TokenSources, TokenVariables};
use crate::compute::cloud::ec2::network::Subnet;
use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::tags::{self, IdentityTags, TagFilter};
use crate::compute::{Catalog, CatalogEntry, MachineSize};

const VERSION: &str = "2016-11-15";
const FORM: &str = "application/x-www-form-urlencoded; charset=utf-8";
const CREDENTIAL_VARIABLES: &str = "AWS_ACCESS_KEY_ID with AWS_SECRET_ACCESS_KEY";

/// The id of Debian's AWS account, whose images are searched by name.
/// <https://wiki.debian.org/Cloud/AmazonEC2Image>
const DEBIAN: &str = "136693071363";

/// The default region. Its alternatives are its own availability zones, because every region has
/// its own API, in which nobody would look for the machine.
const REGION: &str = "eu-central-1";

/// The default size of the root disk in GiB, as on the smallest servers of the other providers.
/// Debian's images have 8 GiB.
const DISK_GB: u64 = 25;

const PAGES_MAX: u32 = 200;

/// The maximum number of client tokens for one machine request. Each used token stands for an
/// instance that was created and destroyed.
const TOKENS_MAX: u32 = 50;

pub(super) struct Ec2 {
    client: ApiClient,
    settings: CloudSettings,
    region: String,
    environment: Arc<TokenSources>,
    /// When the security group of each request was last requested. It may be unlisted for a while.
    groups_requested: Mutex<BTreeMap<RequestId, Instant>>,
    /// The number of the next client token for each request. A destroyed instance's token cannot
    /// create another one.
    tokens: Mutex<BTreeMap<RequestId, u32>>,
}

/// An image from which instances start.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Image {
    created: String,
    id: String,
    root_device: String,
    /// The size of the root disk in GiB, or `None` if that disk is not an EBS volume.
    root_gb: Option<u64>,
}

type QueryParameters = Vec<(String, String)>;

impl Ec2 {
    pub(super) fn new(
        settings: CloudSettings,
        environment: Arc<TokenSources>,
        policy: RetryPolicy,
    ) -> Self {
        let region = settings.region.as_deref().unwrap_or(REGION).to_owned();
        let api = format!("https://ec2.{region}.amazonaws.com");
        let source = TokenVariables { variables: &[], named: CREDENTIAL_VARIABLES };
        let client =
            ApiClient::new(&api, source, settings.clone(), Arc::clone(&environment), policy);
        Self {
            client,
            settings,
            region,
            environment,
            groups_requested: Mutex::default(),
            tokens: Mutex::default(),
        }
    }

    /// Reads the AWS credentials from the environment, or else from a secret or file. The secret or
    /// file contains the access key id, the secret key and an optional session token, separated by
    /// whitespace.
    fn credentials(&self) -> Result<Credentials, CloudCause> {
        let set = |name: &str| client::token_from_environment(name, &self.environment);
        if let (Some(id), Some(secret)) = (set("AWS_ACCESS_KEY_ID")?, set("AWS_SECRET_ACCESS_KEY")?)
        {
            let session_token = set("AWS_SESSION_TOKEN")?;
            return Ok(Credentials {
                access_key_id: id.reveal().to_owned(),
                secret,
                session_token,
            });
        }
        let text = client::token_from_secret_or_file(
            CREDENTIAL_VARIABLES,
            &self.settings,
            &self.environment,
            3,
        )?;
        let mut words = text.reveal().split_ascii_whitespace();
        let (Some(id), Some(secret)) = (words.next(), words.next()) else {
            return Err(CloudCause::IncompleteAccessKey);
        };
        let session_token = words.next().map(SecretString::new);
        Ok(Credentials {
            access_key_id: id.to_owned(),
            secret: SecretString::new(secret),
            session_token,
        })
    }

    /// Sends a signed request for the API `action`, such as `RunInstances`, and returns the XML
    /// response.
    async fn send_action(
        &self,
        action: &str,
        mut parameters: QueryParameters,
        is_repeatable: bool,
    ) -> Result<String, CloudCause> {
        let credentials = self.credentials()?;
        parameters.insert(0, ("Action".to_owned(), action.to_owned()));
        parameters.push(("Version".to_owned(), VERSION.to_owned()));
        let body = encode_form(&parameters);
        let url = format!("{}/", self.client.base_url());
        let host = reqwest::Url::parse(&url).map_or_default(|url| http::host_of(&url));
        let build = |http: &http::Client| {
            let date = raptor_sys::sigv4::format_amz_date(http::unix_seconds());
            let mut headers = vec![("content-type", FORM), ("host", &host), ("x-amz-date", &date)];
            if let Some(token) = &credentials.session_token {
                headers.push(("x-amz-security-token", token.reveal()));
            }
            let authorization = raptor_sys::sigv4::authorization_header(
                &credentials,
                &SignableRequest {
                    method: "POST",
                    path: "/",
                    query: "",
                    headers: &headers,
                    body: body.as_bytes(),
                    region: &self.region,
                    service: "ec2",
                    date: &date,
                },
            );
            let mut builder = http.request(reqwest::Method::POST, &url).body(body.clone());
            for (name, value) in headers.iter().filter(|(name, _)| *name != "host") {
                builder = builder.header(*name, *value);
            }
            builder.header("authorization", authorization)
        };
        let response = self.client.send(is_repeatable, action, &credentials.secret, &build).await?;
        String::from_utf8(response).map_err(|error| CloudCause::InvalidResponse {
            request: action.to_owned(),
            why: error.to_string(),
        })
    }

    /// Sends an action like [`Self::send_action`], and repeats it while an object that it names is
    /// unknown. A new security group needs some time to reach all of EC2.
    async fn send_action_once_known(
        &self,
        action: &str,
        parameters: QueryParameters,
        is_repeatable: bool,
    ) -> Result<String, CloudCause> {
        let policy = self.client.policy;
        (|| self.send_action(action, parameters.clone(), is_repeatable))
            .retry(Backoff::constant(policy.poll).delays_within(policy.settle))
            .when(|cause| matches!(cause, CloudCause::NotFound { .. }))
            .await
    }

    /// Fetches every page of a list, and returns all items. `read` extracts the items from one
    /// page.
    async fn fetch_pages<T>(
        &self,
        action: &str,
        parameters: QueryParameters,
        read: fn(&roxmltree::Document<'_>) -> Vec<T>,
    ) -> Result<Vec<T>, CloudCause> {
        let mut items = Vec::new();
        let mut next = String::new();
        for _ in 0..PAGES_MAX {
            let mut page_request = parameters.clone();
            if !next.is_empty() {
                page_request.push(("NextToken".to_owned(), std::mem::take(&mut next)));
            }
            let response = self.send_action(action, page_request, true).await?;
            let document = parse_xml(action, &response)?;
            items.extend(read(&document));
            text(document.root(), "nextToken").clone_into(&mut next);
            if next.is_empty() {
                break;
            }
        }
        Ok(items)
    }

    /// Returns the configured image. A name is resolved to Debian's newest image that matches it.
    async fn image(&self) -> Result<Image, CloudCause> {
        let name = &self.settings.image;
        let (parameters, owner) = if self.has_stock_image() {
            let by_name =
                [("Owner.1", DEBIAN), ("Filter.1.Name", "name"), ("Filter.1.Value.1", name)];
            (pairs(&by_name), "Debian")
        } else {
            (pairs(&[("ImageId.1", name)]), self.region.as_str())
        };
        let images = self.fetch_pages("DescribeImages", parameters, image_details).await?;
        images.into_iter().max().ok_or_else(|| CloudCause::NotFound {
            request: "DescribeImages".to_owned(),
            message: format!("{owner} has no image {name:?}"),
        })
    }

    /// Returns the parameters of `RunInstances` that do not depend on the subnet.
    fn run_instances_parameters(
        &self,
        request: &CreateRequest<'_>,
        image: &Image,
    ) -> QueryParameters {
        let user_data = BASE64.encode(request.user_data.as_bytes());
        let mut parameters = pairs(&[
            ("ImageId", &image.id),
            ("InstanceType", &self.settings.size),
            ("MinCount", "1"),
            ("MaxCount", "1"),
            ("UserData", &user_data),
            // These options keep containers on the machine from reading the user data.
            ("MetadataOptions.HttpTokens", "required"),
            ("MetadataOptions.HttpPutResponseHopLimit", "1"),
        ]);
        if let Some(image_gb) = image.root_gb {
            let size = self.settings.disk_gb.unwrap_or(DISK_GB.max(image_gb));
            parameters.extend(pairs(&[
                ("BlockDeviceMapping.1.DeviceName", &image.root_device),
                ("BlockDeviceMapping.1.Ebs.VolumeSize", &size.to_string()),
                ("BlockDeviceMapping.1.Ebs.DeleteOnTermination", "true"),
            ]));
        }

        let mut tags = request.tags.to_pairs();
        tags.insert("Name".to_owned(), request.name.clone());
        tags.extend(tags::label_pairs(&request.spec.labels, |_, _| true));
        tags.extend(self.settings.tags.iter().map(|tag| (tag.clone(), String::new())));
        parameters.extend(tag_parameters("instance", tags));
        parameters
    }

    /// Returns the number of the client token to use next for `request_id`.
    fn token_number(&self, request_id: RequestId) -> u32 {
        let tokens = lock(&self.tokens);
        tokens.get(&request_id).copied().unwrap_or_default()
    }

    /// Marks the current client token of `request_id` as used, so that the next attempt gets a new
    /// one.
    fn advance_token(&self, request_id: RequestId) {
        let mut tokens = lock(&self.tokens);
        *tokens.entry(request_id).or_default() += 1;
    }
}

#[async_trait]
impl CloudApi for Ec2 {
    async fn account(&self) -> Result<String, CloudCause> {
        let regions = self.fetch_pages("DescribeRegions", Vec::new(), regions).await?;
        Ok(format!("EC2 in {}, one of {} regions", self.region, regions.len()))
    }

    fn has_stock_image(&self) -> bool {
        !self.settings.image.starts_with("ami-")
    }

    fn rejects_duplicates(&self) -> bool {
        true
    }

    async fn prepare(&self, request: &CreateRequest<'_>) -> Result<Vec<Order>, CloudCause> {
        let image = self.image().await?;
        let subnets = self.subnets().await?;
        let Some(first) = subnets.first() else {
            return Err(CloudCause::NoDefaultVpc { region: self.region.clone() });
        };
        let group = match &self.settings.firewall {
            Some(named) => named.clone(),
            None => self.create_open_group(request, &first.vpc).await?,
        };

        let order = |subnet: &Subnet| {
            let mut parameters = self.run_instances_parameters(request, &image);
            parameters.extend(self.interface_parameters(subnet, &group));
            Order { location: subnet.zone.clone(), body: Value::from_iter(parameters) }
        };
        Ok(subnets.iter().map(order).collect())
    }

    async fn create(&self, request_id: RequestId, order: &Order) -> Result<String, CloudCause> {
        while self.token_number(request_id) < TOKENS_MAX {
            let token = format!("raptor-{request_id}-{}", self.token_number(request_id));
            let mut parameters = pairs(&[("ClientToken", &token)]);
            let ordered = order.body.as_object().into_iter().flatten();
            parameters.extend(ordered.map(|(key, value)| (key.clone(), json_to_string(value))));
            let sent = match self.settings.firewall {
                Some(_) => self.send_action("RunInstances", parameters, false).await,
                None => self.send_action_once_known("RunInstances", parameters, false).await,
            };
            let response = match sent {
                Ok(response) => response,
                Err(cause) => {
                    // An earlier call has used the token. Its instance will appear soon, or was
                    // destroyed.
                    if matches!(cause, CloudCause::NameTaken { .. }) {
                        self.advance_token(request_id);
                    }
                    return Err(cause);
                }
            };
            let document = parse_xml("RunInstances", &response)?;
            match instances(&document).pop() {
                Some(gone) if gone.state == ServerState::Gone => self.advance_token(request_id),
                Some(instance) => return Ok(instance.id),
                None => return Err(missing_field_error("RunInstances", "instance")),
            }
        }
        Err(CloudCause::Lost { what: "was created and destroyed too often" })
    }

    async fn server(&self, id: &str) -> Result<Option<Server>, CloudCause> {
        let lookup =
            self.fetch_pages("DescribeInstances", pairs(&[("InstanceId.1", id)]), instances);
        match lookup.await {
            Ok(mut found) => Ok(found.pop()),
            Err(CloudCause::NotFound { .. }) => Ok(None),
            Err(cause) => Err(cause),
        }
    }

    async fn tagged(&self, filter: TagFilter) -> Result<Vec<Server>, CloudCause> {
        let key = format!("tag:{}", filter.key());
        let parameters = pairs(&[
            ("Filter.1.Name", &key),
            ("Filter.1.Value.1", &filter.value()),
            ("MaxResults", "1000"),
        ]);
        self.fetch_pages("DescribeInstances", parameters, instances).await
    }

    async fn delete(&self, id: &str) -> Result<bool, CloudCause> {
        match self.send_action("TerminateInstances", pairs(&[("InstanceId.1", id)]), true).await {
            Ok(_) => Ok(true),
            Err(CloudCause::NotFound { .. }) => Ok(false),
            Err(cause) => Err(cause),
        }
    }

    async fn clean_up(&self, request_id: RequestId) -> Result<(), CloudCause> {
        self.delete_group(request_id).await
    }

    /// Returns the catalogue without prices, which only another AWS service offers, in files of
    /// several gigabytes.
    async fn catalog(&self) -> Result<Catalog, CloudCause> {
        let regions = self.fetch_pages("DescribeRegions", Vec::new(), regions).await?;
        let current = [("Filter.1.Name", "current-generation"), ("Filter.1.Value.1", "true")];
        let mut parameters = pairs(&current);
        parameters.push(("MaxResults".to_owned(), "100".to_owned()));
        let sizes = self.fetch_pages("DescribeInstanceTypes", parameters, sizes).await?;
        let debian = pairs(&[
            ("Owner.1", DEBIAN),
            ("Filter.1.Name", "name"),
            ("Filter.1.Value.1", "debian-1*"),
        ]);
        let images = self.fetch_pages("DescribeImages", debian, images).await?;
        Ok(Catalog { regions, sizes, images })
    }
}

fn regions(document: &roxmltree::Document<'_>) -> Vec<CatalogEntry> {
    let items = list(document.root(), "regionInfo").into_iter();
    let part = |item, key| text(item, key).to_owned();
    items
        .map(|item| CatalogEntry {
            name: part(item, "regionName"),
            description: part(item, "regionEndpoint"),
        })
        .collect()
}

fn image_details(document: &roxmltree::Document<'_>) -> Vec<Image> {
    let details = |item| {
        let root_device = text(item, "rootDeviceName");
        let mut disks = list(item, "blockDeviceMapping").into_iter();
        let root = disks.find(|disk| text(*disk, "deviceName") == root_device);
        Image {
            created: text(item, "creationDate").to_owned(),
            id: text(item, "imageId").to_owned(),
            root_device: root_device.to_owned(),
            root_gb: root.and_then(|disk| text(disk, "volumeSize").parse().ok()),
        }
    };
    list(document.root(), "imagesSet").into_iter().map(details).collect()
}

fn images(document: &roxmltree::Document<'_>) -> Vec<CatalogEntry> {
    let items = list(document.root(), "imagesSet").into_iter();
    let part = |item, key| text(item, key).to_owned();
    items
        .map(|item| CatalogEntry { name: part(item, "imageId"), description: part(item, "name") })
        .collect()
}

fn sizes(document: &roxmltree::Document<'_>) -> Vec<MachineSize> {
    let number = |item, list, key| {
        let found = first_element(item, list).map(|found| text(found, key));
        found.and_then(|text| text.parse().ok()).unwrap_or_default()
    };
    let items = list(document.root(), "instanceTypeSet").into_iter();
    items
        .map(|item| MachineSize {
            name: text(item, "instanceType").to_owned(),
            processors: number(item, "vCpuInfo", "defaultVCpus"),
            memory_mb: number(item, "memoryInfo", "sizeInMiB"),
            disk_gb: number(item, "instanceStorageInfo", "totalSizeInGB"),
            price: None,
        })
        .collect()
}

fn pairs(pairs: &[(&str, &str)]) -> QueryParameters {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// Returns the parameters that give `tags` to a new object of the type `resource`.
fn tag_parameters(resource: &str, tags: BTreeMap<String, String>) -> QueryParameters {
    let mut parameters = pairs(&[("TagSpecification.1.ResourceType", resource)]);
    for (number, (key, value)) in tags.into_iter().enumerate() {
        let name = format!("TagSpecification.1.Tag.{}", number + 1);
        parameters.push((format!("{name}.Key"), key));
        parameters.push((format!("{name}.Value"), value));
    }
    parameters
}

/// Encodes `parameters` as a form body, escaping all but the unreserved characters (RFC 3986,
/// section 2.3).
fn encode_form(parameters: &QueryParameters) -> String {
    let mut text = String::new();
    for (key, value) in parameters {
        if !text.is_empty() {
            text.push('&');
        }
        for (part, after) in [(key, "="), (value, "")] {
            for byte in part.bytes() {
                if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
                    text.push(char::from(byte));
                } else {
                    // Writing to a string cannot fail.
                    let _ = write!(text, "%{byte:02X}");
                }
            }
            text.push_str(after);
        }
    }
    text
}

fn parse_xml<'t>(action: &str, text: &'t str) -> Result<Document<'t>, CloudCause> {
    Document::parse(text).map_err(|error| CloudCause::InvalidResponse {
        request: action.to_owned(),
        why: error.to_string(),
    })
}

/// Returns the first XML element called `name` below `node`, at any depth.
fn first_element<'a, 'i>(node: Node<'a, 'i>, name: &str) -> Option<Node<'a, 'i>> {
    node.descendants().find(|below| below.tag_name().name() == name)
}

/// Returns the trimmed text of the first XML element called `name` below `node`, or an empty
/// string.
fn text<'a>(node: Node<'a, '_>, name: &str) -> &'a str {
    first_element(node, name).and_then(|found| found.text()).unwrap_or_default().trim()
}

/// Returns the `item` children of the first XML element called `name` below `node`.
fn list<'a, 'i>(node: Node<'a, 'i>, name: &str) -> Vec<Node<'a, 'i>> {
    let found = first_element(node, name);
    let items = found.into_iter().flat_map(|list| list.children());
    items.filter(|item| item.tag_name().name() == "item").collect()
}

/// Returns the instances in a response that have raptor's tags, including terminated instances.
fn instances(document: &Document<'_>) -> Vec<Server> {
    let sets = document.descendants().filter(|node| node.tag_name().name() == "instancesSet");
    let items = sets.flat_map(|set| set.children());
    items.filter(|item| item.tag_name().name() == "item").filter_map(instance).collect()
}

/// Converts the XML description of an instance. Returns `None` if it lacks raptor's tags or a
/// state.
fn instance(item: Node<'_, '_>) -> Option<Server> {
    let tags: BTreeMap<String, String> = list(item, "tagSet")
        .into_iter()
        .map(|tag| (text(tag, "key").to_owned(), text(tag, "value").to_owned()))
        .collect();
    let state = first_element(item, "instanceState").map(|state| text(state, "name"));
    // A network interface repeats the address; the instance's own element comes first.
    let found = [text(item, "ipAddress"), text(item, "ipv6Address")];
    Some(Server {
        id: text(item, "instanceId").to_owned(),
        tags: IdentityTags::from_pairs(&tags)?,
        state: match state? {
            "running" => ServerState::Running,
            "stopping" | "stopped" => ServerState::Stopped,
            "shutting-down" | "terminated" => ServerState::Gone,
            _ => ServerState::Starting,
        },
        created: text(item, "launchTime").to_owned(),
        addresses: parse_ip_addresses(found),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compute::conformance::spec;

    /// The XML is based on the example response of `DescribeInstances` in the EC2 API reference.
    #[test]
    fn ec2_instance_is_parsed_from_its_xml_description() {
        let spec = spec("web-1", 1, 2);
        let response = format!(
            r#"<DescribeInstancesResponse xmlns="http://ec2.amazonaws.com/doc/2016-11-15/">
  <requestId>8f7724cf-496f-496e-8fe3-example</requestId>
  <reservationSet><item>
    <reservationId>r-1234567890abcdef0</reservationId>
    <instancesSet><item>
      <instanceId>i-1234567890abcdef0</instanceId>
      <imageId>ami-bff32ccc</imageId>
      <instanceState><code>16</code><name>running</name></instanceState>
      <launchTime>2026-11-21T10:33:10.000Z</launchTime>
      <privateIpAddress>192.168.1.88</privateIpAddress>
      <ipAddress>54.194.252.215</ipAddress>
      <tagSet>
        <item><key>Name</key><value>x</value></item>
        <item><key>raptor-request_id</key><value>{}</value></item>
        <item><key>raptor-cluster</key><value>{}</value></item>
        <item><key>raptor-name</key><value>web-1</value></item>
      </tagSet>
    </item><item>
      <instanceId>i-2</instanceId><instanceState><name>running</name></instanceState>
    </item></instancesSet>
  </item></reservationSet>
</DescribeInstancesResponse>"#,
            spec.request_id, spec.cluster
        );
        let found = instances(&parse_xml("DescribeInstances", &response).unwrap());
        assert_eq!(found.len(), 1, "instances without our tags do not count: {found:?}");
        assert_eq!(found[0].id, "i-1234567890abcdef0");
        assert_eq!(
            (found[0].state, found[0].tags.request_id),
            (ServerState::Running, spec.request_id)
        );
        assert_eq!(found[0].addresses, ["54.194.252.215".parse::<std::net::IpAddr>().unwrap()]);
        assert!(parse_xml("X", "<!DOCTYPE a [<!ENTITY b \"c\">]><a>&b;</a>").is_err());
    }
}
