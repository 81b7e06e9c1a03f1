//! Renewal of certificates by the real programs.

use std::fs;
use std::time::{Duration, SystemTime};

use landbridge_demo::Mesh;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{LabName, wait_until};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};

mod full {
    use super::*;

    #[test]
    fn an_agent_renews_its_certificate_before_it_expires() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let mut mesh = Mesh::start_connected(LabName::unique("renew").unwrap()).unwrap();
        let files = mesh
            .a
            .nodes()
            .next()
            .unwrap()
            .data_folder()
            .unwrap()
            .join("certificates");
        let read = |path| fs::read_to_string(path).unwrap();

        // The CA signed the certificate 11 months ago. It expires in a month.
        let pki = mesh.a.data().join("pki");
        let ca_key = KeyPair::from_pem(&read(pki.join("ca.key"))).unwrap();
        let ca = Issuer::from_ca_cert_pem(&read(pki.join("ca.crt")), ca_key).unwrap();
        let month = Duration::from_hours(30 * 24);
        let now = SystemTime::now();
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, "agent-a1");
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        (params.not_before, params.not_after) = ((now - 11 * month).into(), (now + month).into());
        let key = KeyPair::from_pem(&read(files.join("client.key"))).unwrap();
        let old = params.signed_by(&key, &ca).unwrap().pem();
        fs::write(files.join("client.crt"), &old).unwrap();

        mesh.a.restart_agent(0).unwrap();
        wait_until("the agent has a new certificate", || {
            read(files.join("client.crt")) != old
        });
    }
}
