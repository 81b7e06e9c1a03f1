//! Loads the page from the apiservers.
//!
//! Its scripts can read the data of all clusters. So a single cluster must not decide what they do: the page counts only if
//! other clusters serve the same one, or if the user has chosen its cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use futures_util::stream::{self, StreamExt as _};
use hyper::body::Bytes;
use landbridge_api::admin::GetMapPageRequest;

use crate::client::admin::{Cluster, in_time};
use crate::client::contexts::ClusterContext;

/// The pages of at most this many clusters are compared.
const COMPARED: usize = 3;
/// Clusters that are asked at the same time.
const CONCURRENT: usize = 8;
/// A page has a few hundred KB.
const MAX_BYTES: usize = 16 << 20;

/// The files of the page by name, compressed with gzip.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Page(BTreeMap<String, Bytes>);

impl Page {
    /// # Errors
    /// If no cluster serves a page, only one of several, or if they serve different ones.
    pub(super) async fn load(contexts: &[ClusterContext], timeout: Duration) -> anyhow::Result<Self> {
        let load = async |context: &ClusterContext| {
            let page = in_time(&context.name, timeout, Self::of(context.clone())).await?;
            anyhow::Ok((context.name.clone(), page))
        };
        let mut answers = stream::iter(contexts).map(load).buffer_unordered(CONCURRENT);
        let (mut pages, mut error) = (BTreeMap::new(), anyhow!("no cluster is known"));
        while pages.len() < COMPARED
            && let Some(answer) = answers.next().await
        {
            match answer {
                Ok((cluster, page)) => drop(pages.insert(cluster, page)),
                Err(failure) => error = failure,
            }
        }
        if let Some(only) = pages.keys().next().filter(|_| pages.len() == 1 && contexts.len() > 1) {
            bail!(
                "{error:#}\nonly cluster {only} serves the map, and its scripts can read all clusters; if you trust it, add \
                 --page-from {only}"
            );
        }
        common(pages)?.ok_or_else(|| error.context("cannot load the map"))
    }

    async fn of(context: ClusterContext) -> anyhow::Result<Self> {
        let cluster = Cluster::open(context).await?;
        let mut api = cluster.api.clone().max_decoding_message_size(MAX_BYTES);
        let page = api.get_map_page(GetMapPageRequest {}).await.map_err(|status| cluster.error(&status))?;
        Ok(Self(page.into_inner().files.into_iter().map(|(name, content)| (name, content.into())).collect()))
    }

    /// Returns the media type and the content of a file, such as `map.js`.
    pub(super) fn file(&self, name: &str) -> Option<(&'static str, Bytes)> {
        let media_type = match name.rsplit_once('.')?.1 {
            "html" => "text/html; charset=utf-8",
            "js" => "text/javascript; charset=utf-8",
            "css" => "text/css; charset=utf-8",
            "svg" => "image/svg+xml",
            _ => "text/plain; charset=utf-8",
        };
        Some((media_type, self.0.get(name)?.clone()))
    }
}

/// Returns the page that all these clusters serve.
fn common(mut pages: BTreeMap<String, Page>) -> anyhow::Result<Option<Page>> {
    let Some((first, page)) = pages.pop_first() else { return Ok(None) };
    for (other, others_page) in pages {
        ensure!(
            page == others_page,
            "clusters {first} and {other} serve different versions of the map, and its scripts can read all clusters; \
             choose a cluster that you trust, such as --page-from {first}"
        );
    }
    Ok(Some(page))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_cluster_cannot_change_the_page_of_the_others() {
        let page = |script: &'static str| Page([("map.js".to_owned(), script.into())].into());
        let of = |scripts: [&'static str; 3]| {
            common(["a", "b", "c"].map(str::to_owned).into_iter().zip(scripts.map(page)).collect())
        };
        assert_eq!(of(["x", "x", "x"]).unwrap(), Some(page("x")));
        let error = of(["x", "x", "y"]).unwrap_err().to_string();
        assert!(error.contains("clusters a and c") && error.contains("--page-from"), "{error}");
    }
}
