<cib validate-with="none" admin_epoch="0" epoch="3" num_updates="3">
  <configuration>
    <crm_config>
      <cluster_property_set id="options">
        <nvpair id="action" name="stonith-action" value="off"/>
      </cluster_property_set>
    </crm_config>
    <nodes>
      <node id="1" uname="n1">
        <instance_attributes id="nodes-1">
          <nvpair id="nodes-1-.food-drill" name="#food-drill" value="passed off_s=12.5 started=1800000000 promoted_ms=0 config=digest lied=0"/>
          <nvpair id="nodes-1-food-drill" name="food-drill" value="the drill of 2027-01-15 08:00 passed: the node was off before Pacemaker continued without it"/>
        </instance_attributes>
      </node>
      <node id="2" uname="n2"/>
    </nodes>
    <resources>
      <primitive id="ipmi" class="stonith" type="fence_ipmilan">
        <instance_attributes id="ipmi-attributes">
          <nvpair id="ip" name="ip" value="192.0.2.1"/>
          <nvpair id="hosts" name="pcmk_host_list" value="n1 n2"/>
          <nvpair id="delay" name="pcmk_delay_base" value="n1:5s"/>
        </instance_attributes>
      </primitive>
    </resources>
    <fencing-topology>
      <fencing-level id="level" target="n1" index="1" devices="ipmi"/>
    </fencing-topology>
  </configuration>
  <status>
    <node_state id="1" uname="n1">
      <transient_attributes id="1">
        <instance_attributes id="status-1">
          <nvpair id="status-1-.food-timeline" name="#food-timeline" value="1,n1,,,1800000000000,-1,1,1,alone,drill,n2,,1500,False,0,0"/>
          <nvpair id="status-1-.food-next-keys" name="#food-next-keys" value="fa7591ae dec4fe5f 1 1800000000"/>
          <nvpair id="status-1-.food-force-keys" name="#food-force-keys" value="dec4fe5f"/>
        </instance_attributes>
      </transient_attributes>
    </node_state>
  </status>
</cib>
