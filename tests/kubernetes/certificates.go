package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"time"
)

const certificateLife = 24 * time.Hour

// authority signs the certificates of one test run and keeps them in a directory, as NAME.crt and NAME.key.
type authority struct {
	directory   string
	certificate *x509.Certificate
	key         *ecdsa.PrivateKey
}

func newAuthority(directory string) (*authority, error) {
	if err := os.MkdirAll(directory, 0o700); err != nil {
		return nil, err
	}
	template := template(pkix.Name{CommonName: "authority"})
	template.IsCA, template.BasicConstraintsValid = true, true
	template.KeyUsage |= x509.KeyUsageCertSign
	ca := &authority{directory: directory}
	key, certificate, err := ca.sign("ca", template)
	if err != nil {
		return nil, err
	}
	ca.key, ca.certificate = key, certificate
	return ca, nil
}

// issue makes a certificate for servers and clients on this machine, or replaces it.
func (ca *authority) issue(name, user string, groups ...string) error {
	template := template(pkix.Name{CommonName: user, Organization: groups})
	template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	template.DNSNames = []string{"localhost", "kubernetes", "kubernetes.default.svc"}
	template.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1), net.IPv4(10, 0, 0, 1)}
	_, _, err := ca.sign(name, template)
	return err
}

func template(subject pkix.Name) *x509.Certificate {
	now := time.Now()
	return &x509.Certificate{
		SerialNumber: big.NewInt(now.UnixNano()),
		Subject:      subject,
		NotBefore:    now.Add(-time.Minute),
		NotAfter:     now.Add(certificateLife),
		KeyUsage:     x509.KeyUsageDigitalSignature,
	}
}

// sign writes a new key and its certificate; the authority's own is signed by itself.
func (ca *authority) sign(name string, template *x509.Certificate) (*ecdsa.PrivateKey, *x509.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	parent, parentKey := ca.certificate, ca.key
	if parent == nil {
		parent, parentKey = template, key
	}
	signed, err := x509.CreateCertificate(rand.Reader, template, parent, &key.PublicKey, parentKey)
	if err != nil {
		return nil, nil, err
	}
	secret, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, nil, err
	}
	// The certificate last: a member that looks for new ones takes both.
	if err := writePEM(ca.path(name+".key"), "PRIVATE KEY", secret); err != nil {
		return nil, nil, err
	}
	if err := writePEM(ca.path(name+".crt"), "CERTIFICATE", signed); err != nil {
		return nil, nil, err
	}
	certificate, err := x509.ParseCertificate(signed)
	return key, certificate, err
}

func writePEM(path, kind string, bytes []byte) error {
	// A reader sees the old file or the new one.
	text := pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: bytes})
	if err := os.WriteFile(path+".new", text, 0o600); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

func (ca *authority) path(file string) string { return filepath.Join(ca.directory, file) }

// config is what a client with the certificate `name` needs.
func (ca *authority) config(name string) (*tls.Config, error) {
	own, err := tls.LoadX509KeyPair(ca.path(name+".crt"), ca.path(name+".key"))
	if err != nil {
		return nil, err
	}
	trusted := x509.NewCertPool()
	trusted.AddCert(ca.certificate)
	return &tls.Config{Certificates: []tls.Certificate{own}, RootCAs: trusted, MinVersion: tls.VersionTLS12}, nil
}

// shown is the serial number of the certificate that a server on this machine shows.
func (ca *authority) shown(address string) (*big.Int, error) {
	config, err := ca.config("client")
	if err != nil {
		return nil, err
	}
	connection, err := tls.DialWithDialer(&net.Dialer{Timeout: 5 * time.Second}, "tcp", address, config)
	if err != nil {
		return nil, fmt.Errorf("asking %s for its certificate: %w", address, err)
	}
	defer connection.Close()
	return connection.ConnectionState().PeerCertificates[0].SerialNumber, nil
}
