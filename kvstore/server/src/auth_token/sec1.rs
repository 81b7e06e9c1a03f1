//! Converts elliptic-curve keys from SEC 1 form to PKCS #8. SEC 1 is what `openssl ecparam -genkey`
//! writes ("BEGIN EC PRIVATE KEY", RFC 5915).

/// Object identifier of the curve P-256 (RFC 5480, 2.1.1.1).
pub(super) const P256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
/// Object identifier of the curve P-384.
pub(super) const P384: &[u8] = &[0x2b, 0x81, 0x04, 0x00, 0x22];
/// Object identifier of elliptic-curve keys.
const EC_PUBLIC_KEY: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];

const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const OBJECT_IDENTIFIER: u8 = 0x06;
const SEQUENCE: u8 = 0x30;

/// Converts a SEC 1 private key to PKCS #8 (RFC 5958). `curve` is the curve's object identifier.
pub(super) fn to_pkcs8(curve: &[u8], key: &[u8]) -> Vec<u8> {
    let algorithm = [
        element(OBJECT_IDENTIFIER, EC_PUBLIC_KEY),
        element(OBJECT_IDENTIFIER, curve),
    ]
    .concat();
    let parts = [
        element(INTEGER, &[0]),
        element(SEQUENCE, &algorithm),
        element(OCTET_STRING, key),
    ];
    element(SEQUENCE, &parts.concat())
}

/// Encodes a DER element.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let length = &length[length.iter().take_while(|byte| **byte == 0).count()..];

    let mut bytes = vec![tag];
    match length {
        [] => bytes.push(0),
        [short] if *short < 0x80 => bytes.push(*short),
        long => {
            // The conversion cannot fail, because a `usize` length is at most eight bytes long.
            bytes.push(0x80 | u8::try_from(long.len()).unwrap_or(0));
            bytes.extend(long);
        }
    }
    bytes.extend(content);
    bytes
}
