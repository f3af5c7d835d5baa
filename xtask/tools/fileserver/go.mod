module slimfaas.local/fileserver

go 1.27
