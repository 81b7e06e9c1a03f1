//! Asks Kubernetes whether the token of a service account is valid.

use k8s_openapi::api::authentication::v1::{
    TokenReview, TokenReviewSpec, TokenReviewStatus, UserInfo,
};
use kube::api::PostParams;
use kube::{Api, Client};
use landbridge_api::certificates::AUDIENCE;
use landbridge_daemon::chain;

/// Sends a `TokenReview` that asks Kubernetes whether `token` is valid and was issued for
/// Landbridge.
///
/// # Errors
/// Returns the reason if the request to the Kubernetes API fails.
pub(crate) async fn review(
    kubernetes: &Client,
    token: String,
) -> Result<TokenReviewStatus, String> {
    let spec = TokenReviewSpec {
        audiences: Some(vec![AUDIENCE.to_owned()]),
        token: Some(token),
    };
    let review = TokenReview {
        spec,
        ..TokenReview::default()
    };

    let reviewed = Api::<TokenReview>::all(kubernetes.clone())
        .create(&PostParams::default(), &review)
        .await;
    let reviewed = reviewed
        .map_err(|error| format!("Kubernetes cannot review the token: {}", chain(&error)))?;
    Ok(reviewed.status.unwrap_or_default())
}

/// Returns the user that a Kubernetes token review has authenticated.
///
/// # Errors
/// Returns the reason if the token is not valid for the Landbridge audience, or does not belong to
/// the service account `account` in `namespace`.
pub(crate) fn user_of(
    review: &TokenReviewStatus,
    namespace: &str,
    account: &str,
) -> Result<UserInfo, String> {
    // Check the audience explicitly, because a Kubernetes API server without audience support
    // authenticates the token but leaves the audiences out of its response.
    let has_audience = review
        .audiences
        .iter()
        .flatten()
        .any(|audience| audience == AUDIENCE);
    if review.authenticated != Some(true) || !has_audience {
        let reason = review
            .error
            .as_deref()
            .unwrap_or("expired, or for another audience");
        return Err(format!("the token is not valid for {AUDIENCE}: {reason}"));
    }

    let user = review.user.clone().unwrap_or_default();
    let name = user.username.as_deref().unwrap_or_default();
    let expected = format!("system:serviceaccount:{namespace}:{account}");
    if name != expected {
        return Err(format!("the token belongs to {name}, not to {expected}"));
    }
    Ok(user)
}
