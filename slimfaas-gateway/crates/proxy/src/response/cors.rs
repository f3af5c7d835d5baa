//! Cross-origin calls from browsers (the fetch standard's CORS protocol).

use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Response, StatusCode, request};
use slimfaas_config::CorsOrigins;

use super::body::Body;

/// The gateway's own response headers, which pages may read.
const EXPOSED: &str = "Idempotent-Replayed, Location, Preference-Applied, Retry-After, \
                       Server-Timing, SlimFaas-Call-State, SlimFaas-Element-Id, \
                       SlimFaas-Ignored-Fields, SlimFaas-Ignored-Headers, SlimFaas-State";

/// Returns whether a browser asks for permission to send a cross-origin request.
pub(crate) fn is_preflight(head: &request::Parts) -> bool {
    let headers = &head.headers;
    head.method == Method::OPTIONS
        && headers.contains_key(header::ORIGIN)
        && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// Answers a preflight request. If `origin` is absent or not allowed, the response lacks the
/// `Access-Control-Allow-*` headers, which browsers treat as a denial.
pub(crate) fn preflight(
    origins: &CorsOrigins,
    head: &request::Parts,
    origin: Option<&HeaderValue>,
) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let Some(origin) = origin else {
        return response;
    };

    let headers = response.headers_mut();
    let is_allowed = set_origin_if_allowed(origins, origin, headers);
    if !is_allowed {
        return response;
    }

    // An allowed origin may use any method and any headers.
    if let Some(method) = head.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, method.clone());
    }
    if let Some(names) = head.headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    response
}

/// Allows `origin` to read the response, unless the function has sent its own CORS headers.
pub(crate) fn annotate(origins: &CorsOrigins, origin: &HeaderValue, headers: &mut HeaderMap) {
    if headers.contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN) {
        return;
    }

    let is_allowed = set_origin_if_allowed(origins, origin, headers);
    if is_allowed {
        headers.append(
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static(EXPOSED),
        );
    }
}

/// Sets `Access-Control-Allow-Origin` if `origin` is allowed, and returns whether it is.
fn set_origin_if_allowed(
    origins: &CorsOrigins,
    origin: &HeaderValue,
    headers: &mut HeaderMap,
) -> bool {
    let value = match origins {
        CorsOrigins::Any => HeaderValue::from_static("*"),
        CorsOrigins::Listed(allowed) => {
            // Caches must not reuse the response for another origin.
            headers.append(header::VARY, HeaderValue::from(header::ORIGIN));
            if !allowed
                .iter()
                .any(|one| one.as_bytes() == origin.as_bytes())
            {
                return false;
            }
            origin.clone()
        }
    };
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, value);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn preflight_of(origins: &CorsOrigins, origin: &str) -> HeaderMap {
        let request = http::Request::options("/function/f")
            .header("origin", origin)
            .header("access-control-request-method", "PUT")
            .header("access-control-request-headers", "x-one, x-two")
            .body(())
            .expect("a valid request");

        let response = preflight(
            origins,
            &request.into_parts().0,
            Some(&origin.parse().expect("a value")),
        );
        assert_eq!(response.status(), StatusCode::NO_CONTENT);
        response.headers().clone()
    }

    #[test]
    fn any_origin_may_call_by_default() {
        let headers = preflight_of(&CorsOrigins::Any, "https://a.example");
        assert_eq!(headers["access-control-allow-origin"], "*");
        assert_eq!(headers["access-control-allow-methods"], "PUT");
        assert_eq!(headers["access-control-allow-headers"], "x-one, x-two");
    }

    #[test]
    fn a_listed_origin_is_named_and_others_are_not_allowed() {
        let origins = CorsOrigins::Listed(vec!["https://a.example".to_owned()]);

        let headers = preflight_of(&origins, "https://a.example");
        assert_eq!(headers["access-control-allow-origin"], "https://a.example");
        assert_eq!(headers["vary"], "origin");

        let headers = preflight_of(&origins, "https://a.example.evil");
        assert!(!headers.contains_key("access-control-allow-origin"));
        assert!(!headers.contains_key("access-control-allow-methods"));
    }

    #[test]
    fn a_plain_options_call_goes_to_the_function() {
        let request = http::Request::options("/function/f")
            .header("origin", "https://a")
            .body(())
            .expect("valid");
        assert!(!is_preflight(&request.into_parts().0));
    }

    #[test]
    fn keeps_the_functions_own_headers() {
        let mut headers = HeaderMap::new();
        headers.insert(
            "access-control-allow-origin",
            HeaderValue::from_static("https://own.example"),
        );

        annotate(
            &CorsOrigins::Any,
            &HeaderValue::from_static("https://a.example"),
            &mut headers,
        );

        assert_eq!(
            headers["access-control-allow-origin"],
            "https://own.example"
        );
    }

    #[test]
    fn denies_preflights_for_same_origin_routes() {
        let request = http::Request::options("/async-functions/f/dead-letters")
            .header("origin", "https://a.example");
        let request = request
            .header("access-control-request-method", "DELETE")
            .body(())
            .expect("a valid request");

        let response = preflight(&CorsOrigins::Any, &request.into_parts().0, None);
        assert!(response.headers().is_empty(), "{:?}", response.headers());
    }
}
