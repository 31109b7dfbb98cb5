# frozen_string_literal: true

require "msgpack"
require "shellwords"
require_relative "errors"
require_relative "redaction"
require_relative "sodium"

module Dkv
  # Parses and validates certificates, trust files, key files and bundles.
  #
  # Only data signed by the certificate authority (CA) is trusted. Invalid input raises Rejected
  # with code `credentials`. Times are Unix seconds.
  class Credentials
    Authority = Struct.new(:key, :not_before, :not_after)
    Certificate = Struct.new(:issuer, :name, :curve_key, :role, :not_before, :not_after, :serial)

    # The contents of a file or bundle section, with the name to use in error messages.
    Source = Struct.new(:name, :text)
    CERTIFICATE_BYTES_MAX = 4096
    FILE_BYTES_MAX = 64 * 1024
    private_constant :Source, :CERTIFICATE_BYTES_MAX, :FILE_BYTES_MAX

    # `server_keys` holds the pinned keys, newest first. `certificate` is the text that is
    # sent to nodes. `endpoints` is empty unless the credentials come from a bundle.
    attr_reader :server_keys, :public_key, :secret_key, :certificate, :endpoints

    # Validates the trust, certificate and key files, each given as a Source.
    def initialize(trust, certificate, key, passphrase, now, endpoints = [])
      @authorities, @server_keys = Credentials.trust(trust.text, trust.name)
      @certificate = certificate.text
      @endpoints = endpoints
      @public_key = Credentials.client_certificate(certificate, @authorities, now).curve_key
      @secret_key = Credentials.parse_secret_key(key, passphrase)
      return if Sodium.public_key(@secret_key) == @public_key

      reason = "private key does not match the certificate in #{certificate.name}"
      Credentials.reject("#{key.name}: #{reason}")
    end

    # Checks the certificate that the node at `address` has presented on a connection with `key`.
    # Returns a Failure unless it is valid.
    def verify_server(text, key, address, now = Time.now.to_i)
      subject = "server certificate of #{address}"
      certificate = Credentials.server_certificate(Source.new(subject, text), @authorities, key)
      # The real time cannot be earlier than the time of issue, whatever the local clock says.
      now = [now, certificate.serial / 1000].max
      remedy = "run `dkvctl certs renew` and update the node's files"
      problem = Credentials.validity_problem(certificate, now, remedy)
      problem && Failure.of("certificate_expired", "#{subject}: #{problem}")
    rescue Rejected => e
      Failure.of("certificate_refused", e.failure.message)
    end

    def inspect = "#<#{self.class}>" # The default implementation would print the secret key.

    class << self
      # Reads credentials from three file paths.
      def files(trust:, certificate:, key:, passphrase: nil, now: Time.now.to_i)
        new(read(trust), read(certificate, bytes_max: CERTIFICATE_BYTES_MAX),
            read(key, secret: true), passphrase, now)
      end

      # Whether a bundle is given as its text, not as a path. Text in UTF-16 has null bytes.
      def text?(bundle) = bundle.is_a?(String) && bundle.b.match?(/-----BEGIN |\0/)

      # Reads credentials from the path or the text of a bundle.
      def bundle(bundle, passphrase: nil, now: Time.now.to_i)
        source = text?(bundle) ? decode("the bundle text", bundle) : read(bundle, secret: true)
        lines = source.text.scan(/^[ \t]*endpoints:(.*)/).flatten
        sections = with_error_context(source.name) do
          certificate, rest = take_block(source.text, "DKV CERTIFICATE")
          key, trust = take_block(rest, "DKV SECRET KEY")
          if lines.size > 1
            reject("multiple `endpoints:` lines; " \
                   "list all endpoints on one line, separated by commas")
          end
          [trust, certificate, key].map { |text| Source.new(source.name, text) }
        end
        new(*sections, passphrase, now, lines.join.tr(",", " ").split)
      end

      # The error has no cause, because Ruby prints causes, and they may quote a secret.
      def reject(message) = raise(Rejected, Failure.of("credentials", message), cause: nil)

      # Parses a trust file. Returns the CAs and the pinned server keys, whose dates do not matter.
      def trust(text, name = "the trust file")
        with_error_context(name) do
          authorities = blocks(text, "DKV AUTHORITY").map { |it| authority(it) }
          reject("the CA certificate (DKV AUTHORITY block) is missing") if authorities.empty?
          certificates = blocks(text, "DKV CERTIFICATE").map { |it| parse(it, authorities) }
          servers = certificates.select { |it| it.role == "server" }
          if servers.empty?
            reject("server certificate is missing; " \
                   "run `dkvctl certs server`, then distribute the new trust file or bundle")
          end
          [authorities, servers.sort_by { |it| -it.serial }.map(&:curve_key)]
        end
      end

      # Parses the certificate that a node has presented on a connection with `key`.
      def server_certificate(source, authorities, key)
        with_error_context(source.name) do
          certificate = parse(single_block(source.text, "DKV CERTIFICATE"), authorities)
          next certificate if certificate.role == "server" && certificate.curve_key == key

          reject("not issued for the node's server key; check the node's files")
        end
      end

      # Returns why a certificate or its CA is not valid at `now`, or nil if both are.
      def validity_problem(certificate, now, remedy)
        ask = "ask the cluster's administrator for new credentials"
        period_problem("CA certificate", certificate.issuer, now, ask) ||
          period_problem("certificate", certificate, now, remedy)
      end

      # Parses the client certificate. The whole text is sent to nodes, so it must contain no other
      # block.
      def client_certificate(source, authorities, now)
        text = source.text
        with_error_context(source.name) do
          if text.b.scan("-----BEGIN ")[1]
            reject("expected exactly one DKV CERTIFICATE block and no other blocks")
          end
          certificate = parse(single_block(text, "DKV CERTIFICATE"), authorities)
          role = certificate.role
          if %w[node server].include?(role)
            reject("certificate has role #{role}, expected a client certificate")
          end
          remedy = "renew it with `dkvctl certs renew NAME` and replace this file"
          problem = validity_problem(certificate, now, remedy)
          problem ? reject(problem) : certificate
        end
      end

      # Parses a key file, decrypting it if necessary.
      def parse_secret_key(source, passphrase)
        with_error_context(source.name) do
          kind, ops, memory, salt, key = fields(single_block(source.text, "DKV SECRET KEY"), 6)
          unless kind == "curve"
            reject("wrong type of private key; " \
                   "use the key that was issued with the client certificate")
          end
          key = decrypt_key(ops, memory, salt, key, passphrase) unless ops.zero?
          check_format(key.bytesize == Sodium::KEY_BYTES)
          key
        end
      end

      private

      # A root-owned secret may be group-readable, because that is how container orchestrators mount
      # secrets.
      def read(path, secret: false, bytes_max: FILE_BYTES_MAX)
        status = File.stat(path)
        if secret && status.mode.anybits?(status.uid.zero? ? 0o037 : 0o077)
          reject("#{path} contains a private key but is accessible to other users; " \
                 "run `chmod 600 #{Shellwords.escape(path)}`")
        end
        bytes = File.binread(path, bytes_max + 1).to_s
        if bytes.bytesize > bytes_max
          reject("#{path} is too large (over #{bytes_max} bytes); check that it is the right file")
        end
        decode(path, bytes)
      rescue Errno::EINTR
        retry # Opening a pipe waits for its writer, so a signal can interrupt it.
      rescue SystemCallError => e
        reject("cannot read #{Redaction.redact(path)}: #{SystemCallError.new(e.errno).message}")
      end

      # Returns a Source without a byte order mark. UTF-16 may be valid UTF-8, but has null bytes.
      def decode(name, bytes)
        text = String.new(bytes, encoding: Encoding::UTF_8)
        if !text.valid_encoding? || text.include?("\0")
          reject("#{name} is not UTF-8 text; convert it to UTF-8 if it is in another encoding, " \
                 "such as the UTF-16 of Windows PowerShell's `>`")
        end
        Source.new(name, text.delete_prefix("\uFEFF").b)
      end

      # Returns the next block with this label, and the remaining text.
      def take_block(text, label)
        _before, block, rest = text.partition(/-----BEGIN #{label}-----.*?-----END #{label}-----/m)
        return ["#{block}\n".b, rest] unless block.empty?

        reject("not a valid bundle (the #{label} block is missing); " \
               "create one with `dkvctl certs client NAME --bundle FILE`")
      end

      def blocks(text, label)
        text.b.scan(/-----BEGIN #{label}-----(.*?)-----END #{label}-----/m).map do |base64,|
          base64.gsub(/\s/, "").unpack1("m0")
        end
      end

      def single_block(text, label)
        blocks = blocks(text, label)
        reject("expected exactly one #{label} block, found #{blocks.size}") unless blocks.one?
        blocks[0]
      end

      # Runs a parser on untrusted input, and converts any error into Rejected naming `subject`.
      def with_error_context(subject)
        yield
      rescue Rejected => e
        reject("#{subject}: #{e.failure.message}")
      rescue StandardError
        reject("#{subject} is corrupt; replace it with a fresh copy")
      end

      def period_problem(subject, dates, now, remedy)
        if now < dates.not_before
          "#{subject} is not valid before #{format_date(dates.not_before)}; check the system clock"
        elsif now > dates.not_after
          "#{subject} expired on #{format_date(dates.not_after)}; #{remedy}"
        end
      end

      def format_date(seconds) = Time.at(seconds).utc.strftime("%F")

      def check_format(condition) = condition || raise(ArgumentError)

      # Decodes an array of `size` elements, and returns those after the leading format version.
      def fields(body, size, expected_version = 1)
        version, *fields = MessagePack.unpack(body)
        check_format(version == expected_version && fields.size == size - 1)
        fields
      end

      # Verifies a block's signature, and returns the one of `authorities` that has made it.
      def find_signer(bytes, purpose, authorities)
        signature, body = bytes.unpack("a#{Sodium::SIGNATURE_BYTES}a*")
        check_format(signature.bytesize == Sodium::SIGNATURE_BYTES)
        message = "#{purpose}\0".b + body
        signer = authorities.find { |it| Sodium.signed?(signature, message, it.key) }
        return signer if signer

        reject("certificate is not signed by the trusted CA; " \
               "it belongs to another cluster or has been modified")
      end

      # Parses a CA block, which is self-signed.
      def authority(bytes)
        authority = Authority.new(*fields(bytes.byteslice(Sodium::SIGNATURE_BYTES..), 4))
        check_format(authority.key.bytesize == Sodium::KEY_BYTES)
        find_signer(bytes, "dkv authority 1", [authority])
      end

      def parse(bytes, authorities)
        body = bytes.byteslice(Sodium::SIGNATURE_BYTES..)
        issuer = find_signer(bytes, "dkv certificate 2", authorities)
        certificate = Certificate.new(issuer, *fields(body, 7, 2))
        check_format(certificate.curve_key.bytesize == Sodium::KEY_BYTES)
        certificate
      end

      def decrypt_key(ops, memory, salt, ciphertext, passphrase)
        reject("private key is encrypted, but no passphrase was provided") if passphrase.to_s.empty?
        check_format(salt.bytesize == Sodium::SALT_BYTES)
        check_format(ciphertext.bytesize == Sodium::NONCE_BYTES + Sodium::MAC_BYTES + Sodium::KEY_BYTES)
        key = Sodium.derive(passphrase.b, salt, ops, memory)
        reject("not enough memory to decrypt the private key") unless key
        Sodium.open(ciphertext, key) || reject("cannot decrypt the private key: wrong passphrase")
      end
    end
  end
end
