#!/bin/sh
# Runs inside the container of `hypervisors-image.sh`. Imitates the publisher of the default Vagrant box, and Vagrant's
# registry without any boxes. Their host names lead to loopback, and the container trusts their certificate.
set -eu
[ -e /opt/machine/libvirt.box ]
publisher=alchemy-solutions.github.io
mkdir -p /srv/publisher/public/vagrant-cloud-images/boxes
cd /srv/publisher

echo "127.0.0.1 $publisher github.com vagrantcloud.com" >>/etc/hosts
new_certificate() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "$@" 2>/dev/null; }
new_certificate -subj /CN=authority -keyout authority.key -out authority.crt
new_certificate -subj /CN=publisher -keyout server.key -out server.crt -CA authority.crt -CAkey authority.key \
    -addext basicConstraints=CA:FALSE -addext "subjectAltName=DNS:$publisher,DNS:github.com,DNS:vagrantcloud.com"
cp authority.crt /usr/local/share/ca-certificates/
update-ca-certificates >/dev/null

# Like the real box, this box has a Vagrantfile that names its own source and the provider's plug-in.
cat >Vagrantfile <<END
Vagrant.configure("2") do |config|
  config.vagrant.plugins = "vagrant-libvirt"
  config.vm.box = "cloud-image/debian-13"
  config.vm.box_url = "https://$publisher/vagrant-cloud-images/boxes/debian-13.json"
end
END
cp /opt/machine/libvirt.box public/amd64.box
tar -rf public/amd64.box Vagrantfile

# The ARM box comes last, as in the real catalog. Its file does not exist.
jq -n --arg checksum "$(sha256sum <public/amd64.box | cut -c 1-64)" '{
    name: "cloud-image/debian-13",
    versions: [{version: "20261231.2709.0", providers: [("amd64", "arm64") | {
        name: "libvirt", architecture: ., url: "https://github.com/\(.).box", $checksum, checksum_type: "sha256"
    }]}]
}' >public/vagrant-cloud-images/boxes/debian-13.json

# The server listens before it moves to the background.
ruby -r webrick/https -e '
    server = WEBrick::HTTPServer.new(BindAddress: "127.0.0.1", Port: 443, DocumentRoot: File.expand_path("public"),
        SSLEnable: true, SSLCertificate: OpenSSL::X509::Certificate.new(File.read("server.crt")),
        SSLPrivateKey: OpenSSL::PKey.read(File.read("server.key")))
    Process.daemon
    server.start'
