//! What a compute type offers: sizes with their prices, regions, images.

use serde::{Deserialize, Serialize};

/// Everything that a compute type offers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Catalog {
    /// Regions, as `region` takes them.
    pub regions: Vec<CatalogEntry>,
    /// Sizes, as `size` takes them.
    pub sizes: Vec<MachineSize>,
    /// Images, as `image` takes them.
    pub images: Vec<CatalogEntry>,
}

/// A region or an image.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CatalogEntry {
    /// Its name in the configuration.
    pub name: String,
    /// A description for people.
    #[serde(default)]
    pub description: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MachineSize {
    /// Its name in the configuration.
    pub name: String,
    pub processors: u64,
    /// Memory in MiB.
    pub memory_mb: u64,
    /// Disk in GB; 0 if it has none of its own.
    #[serde(default)]
    pub disk_gb: u64,
    /// Its price, if the provider publishes it.
    #[serde(default)]
    pub price: Option<Price>,
}

/// A price for one month, before taxes if the provider says so.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Price {
    pub monthly: f64,
    /// The currency's code, such as `USD`.
    pub currency: String,
}

impl Catalog {
    /// Sorts everything for people.
    pub fn sorted(mut self) -> Self {
        self.regions.sort();
        self.images.sort();
        self.sizes.sort_by(|left, right| {
            let monthly =
                |size: &MachineSize| size.price.as_ref().map_or(f64::MAX, |price| price.monthly);
            monthly(left).total_cmp(&monthly(right)).then_with(|| left.name.cmp(&right.name))
        });
        self
    }
}
