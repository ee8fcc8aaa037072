//! The top-level keys of the document.

/// The document's top-level key for the members, by node id.
pub const MEMBERS_SECTION: &str = "members";

/// The document's top-level key for the machines, by the id of their machine request.
pub const MACHINES_SECTION: &str = "machines";

/// The document's top-level key for the tombstones of destroyed machines, by the id of their
/// machine request.
pub const TOMBSTONES_SECTION: &str = "retired";

/// The document's top-level key for the join tickets, by id.
pub const TICKETS_SECTION: &str = "tickets";

/// The document's top-level key for the known SSH host keys, by host.
pub const HOST_KEYS_SECTION: &str = "host_keys";

/// The document's top-level key for the encrypted secrets, by name.
pub const SECRETS_SECTION: &str = "secrets";

/// The document's top-level key for the public SSH keys that new machines accept, by the key's
/// owner.
pub const SSH_KEYS_SECTION: &str = "ssh_keys";

/// The document's top-level key for the revoked public SSH keys, by digest.
pub const REVOKED_SSH_KEYS_SECTION: &str = "revoked_ssh_keys";

/// The document's top-level key for the recovery keys, by public key.
pub const RECOVERY_KEYS_SECTION: &str = "recovery";

/// The document's top-level key for the flag that allows the recovery key to be deleted when the
/// cluster is destroyed.
pub const THROWAWAY_FLAG_SECTION: &str = "throwaway";

/// The document's top-level key for the result of the last backup, by the name of the backup
/// target.
pub const BACKUPS_SECTION: &str = "backups";

/// The document's top-level key for the clusters from whose backups this cluster was restored. It
/// maps each cluster's id to the time of the restore.
pub const ANCESTOR_CLUSTERS_SECTION: &str = "ancestors";

/// The document's top-level key for the `DOCKER-USER` rules of the members of those earlier clusters,
/// by node id.
pub const FORMER_PORT_RULES_SECTION: &str = "former_port_rules";

/// The document's top-level key that exists until the `raptor restore` that created this cluster
/// has finished.
pub const RESTORING_SECTION: &str = "restoring";

/// The document's top-level key for the cluster-wide settings, which are the last layer of the
/// configuration.
pub const CONFIG_SECTION: &str = "config";

/// The document's top-level key for the apps, by name.
pub const APPS_SECTION: &str = "apps";

/// The document's top-level key for the histories of volumes, by the name of their app. The
/// histories outlive the app.
pub const VOLUME_HISTORIES_SECTION: &str = "volumes";

/// The document's top-level key for the drained members, whose tasks must move to other members. It
/// maps each node id to when and by whom the member was drained.
pub const DRAINED_MEMBERS_SECTION: &str = "drained";

/// The document's top-level key for the orders of the commands that are removing machines, by id.
pub const REMOVAL_ORDERS_SECTION: &str = "removals";

/// The document's top-level key for the records of TLS certificates, by host name.
pub const CERTIFICATES_SECTION: &str = "certificates";

/// The document's top-level key for the upgrades of raptor, by id. Only the latest upgrade is in
/// effect.
pub const UPGRADES_SECTION: &str = "upgrades";

/// The document's top-level key for the cluster's identity.
pub const CLUSTER_SECTION: &str = "cluster";

/// The document's top-level key for the public recovery key of which the operator has confirmed a
/// saved copy.
///
/// The confirmation is not in the key's own record, because a late write there would bring a
/// replaced key back.
pub const RECOVERY_SAVED_SECTION: &str = "recovery_saved";
