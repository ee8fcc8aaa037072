//! The subnet, the public address and the security group of an EC2 instance.
//!
//! A VPC's default group admits nothing from outside. So each instance gets a group of its own,
//! which admits everything, like the other providers do when no firewall is named. The group's name
//! follows from the request id, so that every member can find and delete it.

use raptor_model::RequestId;
use raptor_sys::retry::{Backoff, Retryable as _};
use raptor_sys::sync::lock;
use tokio::time::Instant;

use super::{Ec2, QueryParameters, list, pairs, parse_xml, tag_parameters, text};
use crate::compute::cloud::api::{CreateRequest, missing_field_error};
use crate::compute::cloud::error::CloudCause;

pub(super) struct Subnet {
    id: String,
    pub(super) vpc: String,
    pub(super) zone: String,
    is_ipv6_only: bool,
}

struct Group {
    id: String,
    vpc: String,
}

fn group_name(request_id: RequestId) -> String {
    format!("raptor-{request_id}")
}

impl Ec2 {
    /// Returns the subnet that the user has named, or else the default subnet of each zone.
    pub(super) async fn subnets(&self) -> Result<Vec<Subnet>, CloudCause> {
        let parameters = match &self.settings.network {
            Some(named) => pairs(&[("SubnetId.1", named)]),
            None => pairs(&[("Filter.1.Name", "default-for-az"), ("Filter.1.Value.1", "true")]),
        };
        let listed = self.fetch_pages("DescribeSubnets", parameters, |document| {
            let subnet = |item| Subnet {
                id: text(item, "subnetId").to_owned(),
                vpc: text(item, "vpcId").to_owned(),
                zone: text(item, "availabilityZone").to_owned(),
                is_ipv6_only: text(item, "ipv6Native") == "true",
            };
            list(document.root(), "subnetSet").into_iter().map(subnet).collect()
        });
        let mut subnets = listed.await?;
        // Local Zones have longer names. They cost more, so they come last.
        subnets.sort_by_key(|subnet| (subnet.zone.len(), subnet.zone.clone()));
        Ok(subnets)
    }

    /// Returns the parameters of `RunInstances` for an interface in `subnet` with a public address.
    /// Only default subnets assign such an address unasked.
    pub(super) fn interface_parameters(&self, subnet: &Subnet, group: &str) -> QueryParameters {
        let mut parameters = pairs(&[
            ("NetworkInterface.1.DeviceIndex", "0"),
            ("NetworkInterface.1.SubnetId", &subnet.id),
            ("NetworkInterface.1.SecurityGroupId.1", group),
            ("NetworkInterface.1.DeleteOnTermination", "true"),
        ]);
        if !subnet.is_ipv6_only {
            parameters.extend(pairs(&[("NetworkInterface.1.AssociatePublicIpAddress", "true")]));
        }
        if self.settings.ipv6 && self.settings.network.is_some() {
            parameters.extend(pairs(&[("NetworkInterface.1.Ipv6AddressCount", "1")]));
        }
        parameters
    }

    /// Creates the security group of a request in `vpc`, or completes the one that exists, and
    /// returns its id.
    pub(super) async fn create_open_group(
        &self,
        request: &CreateRequest<'_>,
        vpc: &str,
    ) -> Result<String, CloudCause> {
        let policy = self.client.policy;
        // If the name is taken, an earlier attempt has created a group that is not listed yet.
        let id = (|| self.find_or_create_group(request, vpc))
            .retry(Backoff::constant(policy.poll).delays_within(policy.settle))
            .when(|cause| matches!(cause, CloudCause::NameTaken { .. }))
            .await?;

        let rule = pairs(&[
            ("GroupId", &id),
            ("IpPermissions.1.IpProtocol", "-1"),
            ("IpPermissions.1.IpRanges.1.CidrIp", "0.0.0.0/0"),
            ("IpPermissions.1.Ipv6Ranges.1.CidrIpv6", "::/0"),
        ]);
        match self.send_action_once_known("AuthorizeSecurityGroupIngress", rule, true).await {
            Ok(_) | Err(CloudCause::NameTaken { .. }) => Ok(id),
            Err(cause) => Err(cause),
        }
    }

    async fn find_or_create_group(
        &self,
        request: &CreateRequest<'_>,
        vpc: &str,
    ) -> Result<String, CloudCause> {
        let request_id = request.spec.request_id;
        let existing = self.groups(request_id).await?;
        if let Some(group) = existing.into_iter().find(|group| group.vpc == vpc) {
            return Ok(group.id);
        }

        let mut parameters = pairs(&[
            ("GroupName", &group_name(request_id)),
            ("GroupDescription", &format!("Created and deleted by raptor with {}", request.name)),
            ("VpcId", vpc),
        ]);
        parameters.extend(tag_parameters("security-group", request.tags.to_pairs()));
        lock(&self.groups_requested).insert(request_id, Instant::now());
        let action = "CreateSecurityGroup";
        let response = self.send_action(action, parameters, true).await.inspect_err(|cause| {
            if matches!(cause, CloudCause::Forbidden { .. } | CloudCause::Quota { .. }) {
                lock(&self.groups_requested).remove(&request_id);
            }
        })?;
        match text(parse_xml(action, &response)?.root(), "groupId") {
            "" => Err(missing_field_error(action, "groupId")),
            id => Ok(id.to_owned()),
        }
    }

    /// Returns the security groups of a request. There are several if `network` has changed between
    /// two attempts.
    async fn groups(&self, request_id: RequestId) -> Result<Vec<Group>, CloudCause> {
        let by_name = pairs(&[
            ("Filter.1.Name", "group-name"),
            ("Filter.1.Value.1", &group_name(request_id)),
        ]);
        self.fetch_pages("DescribeSecurityGroups", by_name, |document| {
            let group = |item| Group {
                id: text(item, "groupId").to_owned(),
                vpc: text(item, "vpcId").to_owned(),
            };
            list(document.root(), "securityGroupInfo").into_iter().map(group).collect()
        })
        .await
    }

    /// Deletes the security group of a request, if there is one, once its instance has terminated.
    pub(super) async fn delete_group(&self, request_id: RequestId) -> Result<(), CloudCause> {
        let policy = self.client.policy;
        let deleted = (|| self.try_delete_group(request_id))
            .retry(Backoff::constant(policy.poll).delays_within(policy.removal))
            .when(CloudCause::is_temporary)
            .await;
        lock(&self.groups_requested).remove(&request_id);
        deleted.map_err(|cause| CloudCause::GroupNotDeleted {
            group: group_name(request_id),
            cause: Box::new(cause),
        })
    }

    async fn try_delete_group(&self, request_id: RequestId) -> Result<(), CloudCause> {
        let policy = self.client.policy;
        let requested_at = lock(&self.groups_requested).get(&request_id).copied();
        let groups = loop {
            let may_appear = requested_at.is_some_and(|at| at.elapsed() < policy.settle);
            match self.groups(request_id).await {
                Ok(groups) if groups.is_empty() && may_appear => {
                    tokio::time::sleep(policy.poll).await;
                }
                // A key that may not list groups has not created one either.
                Err(CloudCause::Forbidden { .. }) if requested_at.is_none() => return Ok(()),
                listed => break listed?,
            }
        };

        for group in groups {
            match self
                .send_action("DeleteSecurityGroup", pairs(&[("GroupId", &group.id)]), true)
                .await
            {
                Ok(_) | Err(CloudCause::NotFound { .. }) => {}
                Err(cause) => return Err(cause),
            }
        }
        Ok(())
    }
}
