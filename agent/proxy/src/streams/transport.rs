//! A connection with or without TLS.

use std::time::Duration;

use socket2::SockRef;
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

pub(crate) type Transport = Either<TcpStream, Box<TlsStream<TcpStream>>>;

pub(super) const fn plain(stream: TcpStream) -> Transport {
    Either::Left(stream)
}

pub(super) fn encrypted(stream: impl Into<TlsStream<TcpStream>>) -> Transport {
    Either::Right(Box::new(stream.into()))
}

pub(super) fn socket(transport: &Transport) -> &TcpStream {
    match transport {
        Either::Left(stream) => stream,
        Either::Right(stream) => stream.get_ref().0,
    }
}

/// Lets the other side see an error, instead of the regular end of the data.
pub(super) fn reset(stream: &TcpStream) {
    // It fails only if the connection has ended.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}
