<cib validate-with="none" admin_epoch="0" epoch="3" num_updates="0">
  <configuration>
    <nodes>
      <node id="1" uname="n1">
        <instance_attributes id="nodes-1">
          <nvpair id="nodes-1-food-fence-s" name="food-fence-s" value="7.5"/>
        </instance_attributes>
      </node>
      <node id="2" uname="n2">
        <instance_attributes id="nodes-2">
          <nvpair id="nodes-2-food-fence-s" name="food-fence-s" value="7.5"/>
        </instance_attributes>
      </node>
    </nodes>
  </configuration>
  <status/>
</cib>
