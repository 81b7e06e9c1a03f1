//! Compiles Hubble's filters for HTTP flows, following Cilium's `pkg/hubble/filters/http.go`.

use landbridge_api::hubble::flow::{FlowFilter, Http, HttpHeader};

use super::super::message::request;
use super::{Condition, InvalidFilter, regexes};

/// Compiles the HTTP fields of a filter into one condition, which only HTTP flows can satisfy. Each
/// non-empty field must have a matching value. Returns no condition if all HTTP fields are empty.
pub(super) fn conditions(filter: &FlowFilter) -> Result<Vec<Condition>, InvalidFilter> {
    let statuses = filter
        .http_status_code
        .iter()
        .map(|text| status_prefix(text))
        .collect::<Result<Vec<_>, _>>()?;
    let paths = regexes(&filter.http_path)?;
    let urls = regexes(&filter.http_url)?;
    let methods = filter.http_method.clone();
    let headers = filter.http_header.clone();
    if statuses.is_empty()
        && paths.is_empty()
        && urls.is_empty()
        && methods.is_empty()
        && headers.is_empty()
    {
        return Ok(Vec::new());
    }

    let matches = move |http: Http| {
        let path = url_path(&http.url);
        any(&statuses, |prefix| has_status_prefix(&http, prefix))
            && any(&methods, |method| method.eq_ignore_ascii_case(&http.method))
            && any(&paths, |regex| {
                path.as_ref()
                    .is_some_and(|path| regex.is_match(path.as_bytes()))
            })
            && any(&urls, |regex| regex.is_match(http.url.as_bytes()))
            && any(&headers, |header| has_header(&http, header))
    };

    Ok(vec![Box::new(move |flow| {
        request::of(flow)
            .and_then(request::http)
            .is_some_and(&matches)
    })])
}

/// Extracts `/path` from a URL of the form `http://host/path?query`.
fn url_path(url: &str) -> Option<String> {
    let path_and_query = url.splitn(4, '/').nth(3)?;
    let path = path_and_query.split('?').next()?;
    Some(format!("/{path}"))
}

/// Returns whether an HTTP status code starts with `prefix`. Requests have code 0 and never match.
fn has_status_prefix(http: &Http, prefix: &str) -> bool {
    http.code != 0 && http.code.to_string().starts_with(prefix)
}

fn has_header(http: &Http, required_header: &HttpHeader) -> bool {
    http.headers.iter().any(|header| {
        header.key.eq_ignore_ascii_case(&required_header.key)
            && header.value == required_header.value
    })
}

/// Returns whether any value of a filter field matches. A field without values matches everything.
fn any<T>(values: &[T], holds: impl FnMut(&T) -> bool) -> bool {
    values.is_empty() || values.iter().any(holds)
}

fn status_prefix(text: &str) -> Result<String, InvalidFilter> {
    let (digits, lens) = text
        .strip_suffix('+')
        .map_or((text, 3..=3), |start| (start, 1..=2));
    if lens.contains(&digits.len()) && digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return Ok(digits.to_owned());
    }
    Err(InvalidFilter::value(
        "HTTP status",
        text,
        "use three digits, or the first ones with +, such as 5+",
    ))
}
